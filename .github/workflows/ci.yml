name: ci
on:
  push:
  pull_request:
  schedule:
    - cron: '17 2 * * *'      # runs .ci/long nightly
permissions:
  contents: read
jobs:
  gate:
    if: github.event_name != 'schedule'
    runs-on: ubuntu-latest
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        half: [debug, optimized]
    steps:
      - uses: actions/checkout@v7
      - run: rustup toolchain install
      - run: bash .ci/run ${{ matrix.half }}
      - if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: store-${{ matrix.half }}
          path: store
  macos:
    if: github.event_name != 'schedule'
    runs-on: macos-latest
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v7
      - run: rustup toolchain install
      # What a user needs on a development machine. Some of our own tests require /proc.
      - run: cargo test --locked -p sixbells-jepsen --example bank
      - run: cargo run --locked --example cluster -- --demo
      - run: cargo test --locked -p sixbells-checker --lib
      - run: cargo check --locked --manifest-path cli/Cargo.toml
  windows:
    if: github.event_name != 'schedule'
    runs-on: windows-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
      - run: rustup toolchain install
      - run: cargo build --locked --bins --example embed --example cluster
      - run: cargo test --locked --example queue -- --include-ignored
      - run: cargo run --locked --example embed
      - run: cargo run --locked --example cluster -- --demo
  arm64:
    if: github.event_name != 'schedule'
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
      - run: rustup toolchain install
      - run: cargo test --locked
      - run: cargo --locked jepsen sim --seeds 20
  long:
    if: github.event_name == 'schedule'
    runs-on: ubuntu-latest
    timeout-minutes: 330
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0      # The upgrade test builds a released commit.
      - run: rustup toolchain install
      - run: rustup target add aarch64-apple-darwin
      - name: Install the tools that check the deployment files
        run: |
          sudo apt-get update
          sudo apt-get install -y --no-install-recommends prometheus    # provides promtool
          pipx install kubernetes-validate
          promtool --version
      - name: Pull the base images for the Compose procedures
        run: docker pull rust:1.100.1-slim-trixie && docker pull debian:trixie-slim
      - run: bash .ci/long
      - if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: store
          path: store
  deny:
    runs-on: ubuntu-latest
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v7
      - uses: EmbarkStudios/cargo-deny-action@v2
        with:
          arguments: --workspace --exclude-dev
      - uses: EmbarkStudios/cargo-deny-action@v2
        with:
          manifest-path: cli/Cargo.toml    # finds deny.toml in the parent directory
