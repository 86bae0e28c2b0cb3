# Runs .ci/run for each change. When it is started by hand, it can add the long tests and those of a release.
name: check

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:
    inputs:
      long:
        description: Also run make test-long
        type: boolean
      release:
        description: Also run make test-release
        type: boolean

permissions:
  contents: read

concurrency:
  group: check-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

defaults:
  run:
    shell: bash

jobs:
  check:
    runs-on: ubuntu-24.04
    container:
      image: rust:1.95-bookworm
      # Tests make network namespaces and mounts, and wait for orphaned processes to be reaped.
      options: --privileged --init
    timeout-minutes: ${{ (inputs.long || inputs.release) && 300 || 90 }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          # The test of the upgrade builds the previous release from the history.
          fetch-depth: 0
      - uses: actions/setup-node@v5
        with:
          node-version: 20
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - name: Prepare git and Rust
        run: |
          # Another user owns the checkout.
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          rustup component add clippy rustfmt
      - run: .ci/run ${{ inputs.long && '--long' || '' }} ${{ inputs.release && '--release' || '' }}
