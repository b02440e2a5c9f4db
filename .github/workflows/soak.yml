# Runs scripts/soak: the parts whose subject a pull request changes, the release gate every night, for a release
# and by hand, and all other parts every week. Besides the requirements of ci.yml, the runner needs conda-forge, /dev/loop* and
# a kernel with ext4 and XFS: power cut tests shut down file systems on loop devices. The gate's test of the chart
# also needs cgroup v1, so name such a runner in the variable SOAK_RUNNER.
name: soak

on:
  pull_request:
  schedule:
    - cron: "17 1 * * *"
    - cron: "17 3 * * 6"
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

# A new push to a pull request cancels its previous run.
concurrency:
  group: soak-${{ github.head_ref || github.run_id }}
  cancel-in-progress: true

jobs:
  soak:
    runs-on: ${{ github.event_name != 'pull_request' && vars.SOAK_RUNNER || 'ubuntu-latest' }}
    timeout-minutes: 360
    container:
      image: rust:1.95-bookworm
      volumes:
        - /dev:/dev
        - /var/lib/docker
      options: --privileged --cgroupns=host
    steps:
      - uses: actions/checkout@v4
        with:
          # The simulators derive their seeds from the commit count, and the upgrade test builds the previous
          # release from git, so fetch the full history.
          fetch-depth: 0
      # For kube-apiserver.
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      # The runner owns the checkout, the container's root reads it.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: |
          parts="$(scripts/soak --changed "origin/$GITHUB_BASE_REF" --list)"
          if [ -n "$parts" ]; then
            scripts/install-tools
            scripts/soak --changed "origin/$GITHUB_BASE_REF"
          fi
        if: github.event_name == 'pull_request'
      - run: scripts/install-tools
        if: github.event_name != 'pull_request'
      - run: scripts/soak
        if: github.event_name != 'pull_request' && github.event.schedule != '17 3 * * 6'
      - run: scripts/instructions
        if: github.event.schedule == '17 1 * * *' && !cancelled()
      - run: scripts/soak --scheduled
        if: github.event.schedule == '17 3 * * 6'
      - run: scripts/bench sites
        if: github.event.schedule == '17 3 * * 6' && !cancelled()
      - uses: actions/upload-artifact@v4
        if: always()
        with:
          name: soak
          path: target/soak
