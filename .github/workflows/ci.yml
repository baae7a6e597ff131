name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 120 # the tests take 20 to 50 minutes on two cores, by CPU
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      # .ci/run installs system packages only as root. The Slurm tests need root themselves, so they are skipped here,
      # and so are the browser tests if the runner's image has no Chromium.
      - name: Install the sandbox of the code reward
        run: |
          sudo apt-get update -qq
          sudo apt-get install -qq --no-install-recommends bubblewrap
          # Ubuntu 24.04 restricts the user namespaces that bubblewrap needs.
          sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0
      # The default build brings gigabytes of CUDA libraries. .ci/run uses this .venv, keeps its torch, and installs
      # the locked versions of torch's dependencies.
      - name: Install the CPU build of torch
        run: |
          python -m venv .venv
          index="$(python -c 'from rlhf_cli.node.system import TORCH_INDEX; print(TORCH_INDEX)')"
          .venv/bin/pip install --index-url "$index/cpu" "$(grep '^torch==' scripts/tested-versions.txt)"
      - name: Run scripts/test.sh and scripts/test.sh --slow
        run: .ci/run

  cuda:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - name: Run torch's CUDA build on the null device
        run: scripts/test.sh --cuda
        env:
          PIP_NO_CACHE_DIR: "1" # the runner's disk has no room for a second copy of CUDA's libraries
          RLHF_TEST_WORKERS: "1" # eight ranks take most of its memory
