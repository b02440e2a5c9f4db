# Runs the full test suite nightly, including tests too slow for every change. Besides the requirements of ci.yml, the
# runner needs /dev/loop* and a kernel with ext4 and XFS: power cut tests shut down file systems on loop devices.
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
    timeout-minutes: 360
    container:
      image: rust:1.95-bookworm
      volumes:
        - /dev:/dev
        - /var/lib/docker
      options: --privileged --cgroupns=host
    steps:
      - uses: actions/checkout@v4
      # The runner owns the checkout, the container's root reads it.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: scripts/install-tools
      - run: scripts/soak --minutes 90
      - uses: actions/upload-artifact@v4
        if: always()
        with:
          name: soak
          path: target/soak
