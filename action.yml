name: sixbells history check
description: Check a history for linearizability or transactional consistency, and upload its timeline.
inputs:
  history:
    description: The history files, as one path or pattern per line. Several files are checked together as one history.
    required: true
  model:
    description: The data type that the history operates on, such as register, kv or list-append.
    default: ''
  model-command:
    description: Instead of `model`, a program that implements your own model, such as `python3 model.py`.
    default: ''
  args:
    description: More arguments for `sixbells-checker check`, separated by whitespace. Quotes are not interpreted.
    default: ''
  require-evidence:
    description: Whether to fail if the history has almost nothing to check.
    default: 'true'
  artifact-name:
    description: The name of the artifact with the timeline and the JUnit report. It must be unique in a workflow run.
    default: timeline
outputs:
  exit-code:
    description: The checker's exit code, which is 0 for valid, 1 for invalid and 2 for unknown.
    value: ${{ steps.check.outputs.exit-code }}
  report:
    description: The directory that holds timeline.html and junit.xml.
    value: ${{ steps.check.outputs.report }}
runs:
  using: composite
  steps:
    - id: install
      shell: bash
      run: bash "$GITHUB_ACTION_PATH/.github/action/install"
      env:
        ACTION_URL: ${{ github.server_url }}/${{ github.action_repository }}
        ACTION_REF: ${{ github.action_ref }}
    # Inputs are passed in the environment, so that the shell never evaluates them.
    - id: check
      shell: bash
      run: bash "$GITHUB_ACTION_PATH/.github/action/check"
      env:
        CHECKER: ${{ steps.install.outputs.checker }}
        HISTORY: ${{ inputs.history }}
        MODEL: ${{ inputs.model }}
        MODEL_COMMAND: ${{ inputs.model-command }}
        ARGS: ${{ inputs.args }}
        REQUIRE_EVIDENCE: ${{ inputs.require-evidence }}
    - if: ${{ !cancelled() && steps.check.outputs.report }}
      uses: actions/upload-artifact@v7
      with:
        name: ${{ inputs.artifact-name }}
        path: ${{ steps.check.outputs.report }}
        if-no-files-found: ignore
