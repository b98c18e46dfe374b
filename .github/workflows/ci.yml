name: CI

on:
  pull_request:
  push:
    branches: [main]
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  checks:
    name: ${{ matrix.steps }}
    runs-on: ubuntu-latest
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        # Each line is a job. .ci/run has the commands of the steps.
        steps:
          - format dependencies lints client docs rules
          - lint_shell lint_javascript lint_python lint_go lint_workflows alerts
          - tests slow machines
          - python console site demo
          - libraries api protos interop
          - gpustack
          - kubernetes
          - packages
          - crates
          - scripts
          - full
        # `full` runs only each night, and on request.
        exclude:
          - steps: ${{ (github.event_name == 'push' || github.event_name == 'pull_request') && 'full' || '' }}
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
          # The steps `protos`, `rules` and `upgrade` need the commit in tests/upgrade/baseline.
          fetch-depth: 0
      - name: Install the toolchain of rust-toolchain.toml
        run: rustup toolchain install
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.steps }}
      - uses: taiki-e/install-action@nextest
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      # The machines of the tests search /usr/local/bin first, where the runner has an older Node.js.
      - name: Give the tests this Node.js
        if: matrix.steps == 'full'
        run: sudo ln -sf "$(command -v node)" /usr/local/bin/node
      # Not every Ubuntu has python3-torch. This is the version of Debian 12. The machines of the tests cannot see /home.
      - name: Install PyTorch
        if: matrix.steps == 'full'
        run: |
          sudo "$CONDA/bin/conda" create --quiet --yes --prefix /opt/pytorch --override-channels --channel conda-forge pytorch-cpu=1.13.1
          sudo ln -s /opt/pytorch/bin/torchrun /usr/bin/torchrun
      # The tests mount file systems and create network namespaces.
      - name: Run the steps as root
        run: sudo -E env "HOME=$HOME" "PATH=$PATH" .ci/run ${{ matrix.steps }}
      # The cache action removes outdated files before it saves the others.
      - name: Return the build files to the user of the runner
        run: sudo chown -R "$(id -u):$(id -g)" target ~/.cargo
