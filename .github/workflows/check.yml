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
      image: rust:1.100-bookworm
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
          node-version: 26
      - uses: actions/setup-go@v6
        with:
          go-version: "1.27"
          cache: false
      - uses: actions/setup-java@v5
        with:
          distribution: temurin
          java-version: 25
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      # The builds of setup-python need a newer glibc than this image has.
      - name: Install Python, GCC and Maven
        run: |
          conda() { micromamba create -q -y -p "/opt/$1" --override-channels -c conda-forge "${@:2}"; }
          conda python python=3.15
          conda python-of-clients "python=$(<tests/clients/.python-version)"
          ln -s /opt/python/bin/python3 "/opt/python-of-clients/bin/python$(<tests/clients/.python-version)" /usr/local/bin
          conda gcc gcc_impl_linux-64=16
          # With Debian's headers and libraries.
          printf '#!/bin/sh\nexec /opt/gcc/bin/x86_64-conda-linux-gnu-gcc --sysroot=/ "$@"\n' >/usr/local/bin/gcc
          chmod +x /usr/local/bin/gcc
          ln -s gcc /usr/local/bin/cc
          curl -fsSL https://repo.maven.apache.org/maven2/org/apache/maven/apache-maven/3.10.3/apache-maven-3.10.3-bin.tar.gz | tar -xz -C /opt
          ln -s /opt/apache-maven-3.10.3/bin/mvn /usr/local/bin
      - name: Prepare git and Rust
        run: |
          # Another user owns the checkout.
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          rustup component add clippy rustfmt
      - run: .ci/run ${{ inputs.long && '--long' || '' }} ${{ inputs.release && '--release' || '' }}
