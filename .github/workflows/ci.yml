# Runs .ci/run for each change, and for each release before it is published.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    # The tests take some programs from Debian 12, and create namespaces. Processes that they kill need a parent that reaps them.
    container:
      image: rust:1.95-bookworm
      options: --privileged --init
      volumes:
        - /usr/local/lib/android:/unused/android
        - /usr/share/dotnet:/unused/dotnet
    steps:
      # A run takes about all of the 14 GB that GitHub promises: 8 for the build, 3 for tools, and 3 for crates and their cache.
      - name: Free the disk of the runner's SDKs, and check that a run fits
        run: |
          find /unused -mindepth 2 -delete
          free=$(df --output=avail --block-size=1G . | tail -n 1)
          if [ "$free" -lt 20 ]; then
            echo "The runner has $free GB of free disk, and a run may need 20: use a larger one."
            exit 1
          fi
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-node@v5
        with:
          node-version: 22
      - run: apt-get update && apt-get install --yes --no-install-recommends python3-venv iproute2
      - uses: mamba-org/setup-micromamba@v3
      - uses: actions/cache@v5
        with:
          path: ~/.cache/helixflow-ci
          key: dependencies-${{ hashFiles('Cargo.lock', 'Cargo.toml', 'rust-toolchain.toml') }}
          restore-keys: dependencies-
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/run
      - uses: actions/upload-artifact@v6
        if: failure()
        with:
          name: logs
          path: target/ci
