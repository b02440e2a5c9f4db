# Runs .ci/run: everything that a change must pass. The runner needs:
#
# - a privileged container with the host's control groups and a volume for /var/lib/docker: .ci/run starts a docker
#   daemon inside it, for the cluster in containers
# - Debian's package archive, crates.io, PyPI and conda-forge
#
# Where no runner allows privileged containers, run .ci/run by hand, as root on a machine with Debian 12 and Rust 1.95.
name: ci

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    # Weekly: advisories are published independently of commits.
    - cron: "17 4 * * 1"

permissions:
  contents: read

jobs:
  ci:
    if: github.event_name != 'schedule'
    runs-on: ubuntu-latest
    timeout-minutes: 90
    container:
      image: rust:1.95-bookworm
      volumes:
        - /var/lib/docker
      options: --privileged --cgroupns=host
    steps:
      - uses: actions/checkout@v4
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      # The runner owns the checkout, the container's root reads it.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/run

  macos:
    if: github.event_name != 'schedule'
    runs-on: macos-15
    timeout-minutes: 90
    env:
      RUSTUP_TOOLCHAIN: "1.95"
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: ulimit -Sn 10240 && cargo test --locked --workspace --lib --test '*' --no-fail-fast
      - run: cargo test --locked --doc
        if: ${{ !cancelled() }}

  advisories:
    if: github.event_name == 'schedule'
    runs-on: ubuntu-latest
    container: rust:1.95-bookworm
    steps:
      - uses: actions/checkout@v4
      - run: scripts/install-tools cargo-deny
      - run: cargo deny --locked check advisories
      - run: cargo deny --locked --manifest-path clients/python/Cargo.toml check advisories
