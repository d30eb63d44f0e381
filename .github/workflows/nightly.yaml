name: Nightly

on:
  schedule:
    - cron: "17 2 * * 1-6"
    - cron: "17 2 * * 0" # also runs the weekly parts
  workflow_dispatch: # so does a run by hand, as before a release

permissions:
  contents: read

jobs:
  parts:
    runs-on: ubuntu-latest
    outputs:
      names: ${{ steps.list.outputs.names }}
    steps:
      - uses: actions/checkout@v7
      - id: list
        run: |
          names=$(python3 -m tests.nightly --list ${{ github.event.schedule != '17 2 * * 1-6' && '--weekly' || '' }})
          echo "names=$names" >> "$GITHUB_OUTPUT"

  nightly:
    needs: parts
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.parts.outputs.names) }}
    runs-on: ubuntu-latest
    timeout-minutes: 120
    container:
      image: python:3.14-bookworm
      options: --privileged --init --shm-size 4g
    steps:
      - name: Install the cache's compressor
        run: |
          apt-get update -qq
          apt-get install -y -qq --no-install-recommends zstd
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # tests/compat runs the last release
      - uses: mamba-org/setup-micromamba@v3
      - uses: actions/setup-node@v7 # the coding agents need a newer one than Debian's
        if: matrix.part == 'clients'
        with:
          node-version: 26
      - uses: actions/cache@v6
        if: matrix.part == 'vllm-hybrid'
        with:
          path: .cache/vllm-reference
          key: vllm-reference-${{ github.run_id }}
          restore-keys: vllm-reference-
      - run: |
          bash .ci/run --only-setup
          apt-get install -y -qq --no-install-recommends buildah g++ libssl-dev ninja-build
          apt-get install -y -qq --no-install-recommends e2fsprogs mmdebstrap qemu-system-x86 xz-utils
      - run: make nightly ARGS="--job ${{ matrix.part }}"
      - uses: actions/upload-artifact@v7
        if: always()
        with:
          name: nightly-${{ matrix.part }}
          path: .cache/nightly
          include-hidden-files: true
