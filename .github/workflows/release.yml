# Builds the files of a release for a tag such as v1.2.3, and keeps them as an artifact of the run. It publishes nothing.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  version:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Check that the tag is the version of Cargo.toml
        run: |
          version=$(sed -n '/^\[workspace.package\]/,/^$/s/^version = "\(.*\)"/\1/p' Cargo.toml)
          if [ "$GITHUB_REF_NAME" != "v$version" ]; then
            echo "::error::The tag is $GITHUB_REF_NAME, but Cargo.toml has version $version."
            exit 1
          fi

  binary:
    needs: version
    runs-on: ubuntu-24.04
    container: rust:1.100-bookworm
    timeout-minutes: 180
    strategy:
      matrix:
        target:
          - x86_64-unknown-linux-gnu
          - aarch64-unknown-linux-gnu
          - x86_64-unknown-linux-musl
          - aarch64-unknown-linux-musl
          - x86_64-apple-darwin
          - aarch64-apple-darwin
          - x86_64-pc-windows-gnu
    env:
      TARGET: ${{ matrix.target }}
      # For --version. In a container, git refuses to read the checkout, as another user owns it.
      SHOAL_COMMIT: ${{ github.sha }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Build
        run: |
          packages/cross/install
          if [ "$TARGET" = x86_64-unknown-linux-gnu ]; then
            rustup component add llvm-tools
            benches/build-dist --portable
            binary=target/dist/shoal
          else
            binary=$(packages/cross/build "$TARGET" dist)
          fi
          install -D "$binary" "target/binaries/$TARGET"
      - uses: actions/upload-artifact@v6
        with:
          name: binary-${{ matrix.target }}
          path: target/binaries
          if-no-files-found: error
          retention-days: 7

  files:
    needs: binary
    runs-on: ubuntu-24.04
    container: rust:1.100-bookworm
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-node@v5
        with:
          node-version: 26
      - uses: actions/setup-dotnet@v5
        with:
          global-json-file: packages/dotnet/global.json
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - name: Install the other tools
        run: |
          apt-get update -qq
          apt-get install -qq -y --no-install-recommends dpkg-dev file redis-tools unzip zip
          micromamba create -q -y -p /opt/python --override-channels -c conda-forge python=3.15
          ln -s /opt/python/bin/python3 /usr/local/bin
          cargo install --locked cargo-deb@3.8.0
      - uses: actions/download-artifact@v7
        with:
          pattern: binary-*
          merge-multiple: true
          path: target/binaries
      - name: Test the packaging
        run: |
          chmod +x target/binaries/*
          packages/test-release target/binaries/x86_64-unknown-linux-gnu
      - name: Pack
        run: |
          pairs=()
          for binary in target/binaries/*; do pairs+=("${binary##*/}=$binary"); done
          packages/release "${pairs[@]}"
      - uses: actions/upload-artifact@v6
        with:
          name: shoal-${{ github.ref_name }}
          path: target/release-files
          if-no-files-found: error
          compression-level: 0
