name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true

jobs:
  ci:
    strategy:
      fail-fast: false
      matrix:
        group: [fast, stranger, long, integration]
    runs-on: ubuntu-latest
    timeout-minutes: 60
    container:
      image: python:3.14-bookworm
      # Tests create network namespaces, and share memory between processes.
      options: --privileged --init --shm-size 4g
    steps:
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # tests/compat runs the last release
      - uses: mamba-org/setup-micromamba@v3
      - run: bash .ci/run ${{ matrix.group }}
