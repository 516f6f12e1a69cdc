name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # The tests build images from Debian's packages, and run containers in network namespaces.
    container:
      image: rust:1-bookworm
      options: --privileged --cgroupns=host --init --volume /tmp --volume /lib/modules:/lib/modules:ro
    steps:
      - uses: actions/checkout@v6
      - run: rustup component add clippy rustfmt
      # Debian's Node.js is too old for the lints and the console's test.
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      # Installs kubectl, Helm and Compose for the system and disaster tests.
      - uses: mamba-org/setup-micromamba@v2
      # Keeps the compiled dependencies, for the nightly workflow too.
      - uses: Swatinem/rust-cache@v2
        with:
          shared-key: tests
          save-if: ${{ github.ref == 'refs/heads/main' }}
      - run: .ci/run
      - if: ${{ !cancelled() }}
        uses: actions/upload-artifact@v6
        with:
          name: test-results
          path: target/nextest/ci
