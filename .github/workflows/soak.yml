# Runs the quick soak and some checks of the release build nightly, and the full soak when started by hand. Besides the
# requirements of ci.yml, the runner needs conda-forge. For the full soak it also needs /dev/loop* and a kernel with
# ext4 and XFS: power cut tests shut down file systems on loop devices.
name: soak

on:
  schedule:
    - cron: "17 1 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  soak:
    runs-on: ubuntu-latest
    timeout-minutes: ${{ github.event_name == 'schedule' && 120 || 360 }}
    container:
      image: rust:1.95-bookworm
      volumes:
        - /dev:/dev
        - /var/lib/docker
      options: --privileged --cgroupns=host
    steps:
      - uses: actions/checkout@v4
        with:
          # The simulator derives its seeds from the commit count, and the upgrade test builds the previous release
          # from git, so fetch the full history.
          fetch-depth: 0
      # For kube-apiserver.
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      # The runner owns the checkout, the container's root reads it.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: scripts/install-tools packages
      - run: scripts/soak --quick
        if: github.event_name == 'schedule'
      - run: scripts/soak --minutes 9 --only instructions --only clusters --only programs --only page --only static_image
        if: github.event_name == 'schedule' && !cancelled()
      - run: scripts/install-tools && scripts/soak --minutes 90
        if: github.event_name == 'workflow_dispatch'
      - uses: actions/upload-artifact@v4
        if: always()
        with:
          name: soak
          path: target/soak
