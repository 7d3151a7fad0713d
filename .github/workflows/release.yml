# Makes a release from a tag such as v0.2.0. Its steps are the scripts in deploy/release, whose
# README explains them, and deploy/release/rehearse runs the same scripts without publishing.
#
# This workflow has never run on GitHub.
name: release

on:
  push:
    tags: ["v[0-9]*"]

# Only `publish` may write, and it compiles nothing and runs nothing that was compiled.
permissions:
  contents: read

concurrency: release-${{ github.ref }}

jobs:
  verify:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    steps:
      - &checkout
        uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: deploy/release/verify "$GITHUB_REF_NAME"

  build:
    needs: verify
    strategy: &architectures
      matrix:
        include:
          - { architecture: amd64, runner: ubuntu-24.04 }
          - { architecture: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    # A binary built on the runner itself could need a newer glibc than Debian 12 has.
    container: rust:1.100-bookworm
    steps:
      - *checkout
      - run: cargo install --locked cargo-deb@3.8.0
      - run: deploy/release/build
        env:
          # The build can't ask git, because the checkout isn't owned by the container's user.
          HOVERCRAFT_COMMIT: ${{ github.sha }}
      - run: deploy/release/pack target/fastest/hovercraft files
      - uses: actions/upload-artifact@v4
        with:
          name: packages-${{ matrix.architecture }}
          path: files
          if-no-files-found: error

  # This is a separate job because it needs the runner's Docker engine.
  test:
    needs: build
    strategy: *architectures
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 30
    steps:
      - *checkout
      - uses: actions/download-artifact@v5
        with:
          name: packages-${{ matrix.architecture }}
          path: files
      - run: deploy/release/images files ${{ matrix.architecture }}
      - run: deploy/release/smoke-test files ${{ matrix.architecture }}
      - uses: actions/upload-artifact@v4
        with:
          name: images-${{ matrix.architecture }}
          path: files/images-*.tar
          if-no-files-found: error

  publish:
    needs: test
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - *checkout
      - uses: actions/download-artifact@v5
        with:
          path: files
          merge-multiple: true
      # A draft is easier to take back than an image, so it goes first.
      - run: deploy/release/draft files
      - run: docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
      - run: deploy/release/push files "ghcr.io/$GITHUB_REPOSITORY_OWNER"
