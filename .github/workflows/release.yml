# Builds the artifacts of a version tag, and drafts a release with them if the release gate passes. Nothing is public
# until a maintainer publishes the draft. Started by hand on a branch, it only builds. scripts/release has the steps,
# and CONTRIBUTING.md the procedure.
name: release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  gate:
    if: github.ref_type == 'tag'
    uses: ./.github/workflows/soak.yml

  build:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    env:
      RUSTUP_TOOLCHAIN: "1.95"
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: scripts/release check "$GITHUB_REF_NAME"
        if: github.ref_type == 'tag'
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: scripts/release build
      - run: scripts/release wheel
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.runner }}
          path: target/artifacts/lograft*
          if-no-files-found: error

  macos:
    runs-on: macos-15
    timeout-minutes: 90
    env:
      RUSTUP_TOOLCHAIN: "1.95"
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: scripts/release macos
      - run: scripts/release wheel
      - uses: actions/upload-artifact@v4
        with:
          name: macos
          path: target/artifacts/lograft*
          if-no-files-found: error

  draft:
    if: github.ref_type == 'tag'
    needs: [gate, build, macos]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          path: target/artifacts
          merge-multiple: true
      - run: scripts/release draft "$GITHUB_REF_NAME" target/artifacts
        env:
          GH_TOKEN: ${{ github.token }}
