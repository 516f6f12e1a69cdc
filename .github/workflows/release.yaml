# A tag such as v1.2.3 creates a draft release, which a maintainer publishes. A manual run on a branch only builds the files.
name: Release

on:
  push:
    tags: ["v[0-9]*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    uses: ./.github/workflows/ci.yaml

  # The tests with containers, and the check of security advisories.
  nightly:
    uses: ./.github/workflows/nightly.yaml

  build:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 180
    # mmdebstrap mounts file systems while it builds the image's base.
    container:
      image: rust:1-bookworm
      options: --privileged --cgroupns=host --init --volume /tmp --volume /lib/modules:/lib/modules:ro
    steps:
      - uses: actions/checkout@v6
      # No cache is restored here, so that the attested files come from the source alone.
      - name: Build the package, the tarball, the SBOM and the image
        env:
          # Git in the container refuses to read a checkout that another user owns.
          ISOPOD_COMMIT: ${{ github.sha }}
        run: make image
      - uses: actions/upload-artifact@v6
        with:
          name: ${{ matrix.runner }}
          path: target/package/isopod*
          if-no-files-found: error

  draft:
    if: github.ref_type == 'tag'
    needs: [test, nightly, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: write
      id-token: write
      attestations: write
    env:
      TAG: ${{ github.ref_name }}
    steps:
      - uses: actions/checkout@v6
      - uses: actions/download-artifact@v7
        with:
          path: target/package
          merge-multiple: true
      - name: Add the install script and the checksums
        run: scripts/release/collect "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/releases/download/$TAG"
      - uses: actions/attest-build-provenance@v3
        with:
          subject-path: target/dist/*
      - name: Create the draft
        env:
          GH_TOKEN: ${{ github.token }}
        run: >-
          gh release create "$TAG" target/dist/* --draft --verify-tag --title "Isopod ${TAG#v}"
          --notes "See the [changelog]($GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$TAG/CHANGELOG.md)."
