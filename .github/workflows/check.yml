# Runs .ci/run on every change and .ci/full nightly. The scripts install what they need.
#
# The `arm` and `macos` jobs haven't run yet. Until they pass, they run nightly instead of blocking
# changes.
name: check

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  run:
    if: github.event_name == 'push' || github.event_name == 'pull_request'
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    # The scripts assume Debian packages. Tests need permission to create namespaces and mounts, and
    # `.ci/full xdp` also needs to load XDP programs.
    container: &debian
      image: rust:1.100-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v5
      - run: .ci/run

  full:
    if: &nightly github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    # The hosts in tests/deploy need cgroups with controllers. A container's own root cgroup has
    # processes, so it can't pass controllers on, and those tests would be skipped.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init --cgroupns=host
    steps:
      - uses: actions/checkout@v5
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      # The checkout isn't owned by the container's user.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/full

  arm:
    if: *nightly
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 90
    container: *debian
    steps:
      - uses: actions/checkout@v5
      - run: .ci/run

  # .ci/run and the system tests need Linux, so this job follows docs/reference/platforms.md.
  macos:
    if: *nightly
    runs-on: macos-15
    timeout-minutes: 90
    env:
      RUSTUP_TOOLCHAIN: "1.100"
    steps:
      - uses: actions/checkout@v5
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: ulimit -n 4096; cargo test --workspace --exclude system-tests --locked --no-fail-fast
      # Only the demo runs a cluster of real processes here, so its result counts either way.
      - if: ${{ !cancelled() }}
        run: cargo run --release --bin demo --locked
