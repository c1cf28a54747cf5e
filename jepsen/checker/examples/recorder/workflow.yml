# A GitHub Actions workflow that fails if the service is not linearizable. Copy this directory to
# tests/consistency in your repository, and move this file to .github/workflows.
name: consistency
on: [push, pull_request]

permissions:
  contents: read

jobs:
  linearizable:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v7
      - uses: actions/checkout@v7
        with: { repository: your-organisation/sixbells, path: sixbells }
      - run: cargo install --locked --path sixbells/jepsen/checker
      - run: bash tests/consistency/run.sh
      - uses: actions/upload-artifact@v7
        if: always()
        with:
          name: consistency
          path: |
            history.jsonl
            report/
