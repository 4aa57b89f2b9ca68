# Builds and checks a release, and keeps it with the run. It publishes nothing.
name: release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  release:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    # The programs need the glibc of their build machine, so it is an old one. buildah needs the privileges.
    container:
      image: rust:1.95-bookworm
      options: --privileged
    env:
      STORAGE_DRIVER: vfs
      DEBEMAIL: ${{ vars.DEBEMAIL }}
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      # scripts/deps-release then finds Helm, actionlint and the oldest Rust.
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: apt-get update && apt-get install -y --no-install-recommends buildah default-jdk-headless maven python3-venv shellcheck
      - run: rustup component add llvm-tools
      - run: make advisories release release-check
      - uses: actions/upload-artifact@v7
        with:
          name: release
          path: dist/release
          if-no-files-found: error
