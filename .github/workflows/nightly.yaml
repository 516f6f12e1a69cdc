# All tests with containers. CI runs only a few of them before a change lands.
# The dependencies' security advisories are checked here too, because a new one must not block unrelated changes.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_call:
  workflow_dispatch:

permissions:
  contents: read

jobs:
  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    container:
      image: rust:1-bookworm
    steps:
      - uses: actions/checkout@v6
      # Installs cargo-deny.
      - uses: mamba-org/setup-micromamba@v2
      - run: scripts/lint/deny advisories

  containers:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    container:
      image: rust:1-bookworm
      options: --privileged --cgroupns=host --init --volume /tmp --volume /lib/modules:/lib/modules:ro
    steps:
      - uses: actions/checkout@v6
      - uses: mamba-org/setup-micromamba@v2
      # Debian's Node.js is too old for the lints and the console's test.
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - uses: Swatinem/rust-cache@v2
        with:
          shared-key: tests
          save-if: false
      - run: make test-containers
        env:
          # A test that lacks a program fails, and is not skipped.
          ISOPOD_SYSTEM_TESTS: required
      - if: ${{ !cancelled() }}
        uses: actions/upload-artifact@v6
        with:
          name: nightly-results
          path: |
            target/nextest/default
            target/tmp/disasters
