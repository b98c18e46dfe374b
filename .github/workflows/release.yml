# Builds the files of a release from a tag, and publishes them. CONTRIBUTING.md has the steps before the tag.
# A manual run builds and tests the same files, and publishes nothing.
name: Release

on:
  push:
    tags: ["v[0-9]*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  build:
    name: ${{ matrix.architecture }}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    strategy:
      matrix:
        include:
          - { architecture: x86_64, runner: ubuntu-24.04 }
          - { architecture: aarch64, runner: ubuntu-24.04-arm }
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - name: Install the toolchain of rust-toolchain.toml, and get the dependencies
        run: rustup toolchain install && cargo fetch --locked
      # The image has glibc 2.28, so the program runs on RHEL 8, Debian 10, Ubuntu 20.04 and later systems.
      - name: Build the program
        run: >
          docker run --rm --user "$(id -u):$(id -g)" --volume "$PWD:/src" --workdir /src
          --volume "$(rustc --print sysroot):/rust:ro" --env RUSTC=/rust/bin/rustc
          --volume "$HOME/.cargo:/cargo" --env CARGO_HOME=/cargo
          quay.io/pypa/manylinux_2_28_${{ matrix.architecture }}
          /rust/bin/cargo build --frozen --release --package portwarden
      - name: Build and test the packages
        run: sudo -E env "HOME=$HOME" "PATH=$PATH" PORTWARDEN_BINARY=target/release/portwarden .ci/run packages
      - uses: actions/upload-artifact@v7
        with:
          name: ${{ matrix.architecture }}
          path: target/dist
          if-no-files-found: error

  # Unlike `.ci/run compose`, this job compiles the program in the image, and uses the real bases.
  image:
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    env:
      COMPOSE_FILE: deploy/compose.yaml
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - name: Build the image
        run: docker compose build
      - name: Start three nodes, and wait until they serve requests
        run: docker compose up --wait --wait-timeout 300
      - if: failure()
        run: docker compose logs

  publish:
    if: github.event_name == 'push'
    needs: [build, image]
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          path: target/built
      # Both jobs have built the wheels of the Python packages.
      - name: Collect the files, and compute their checksums
        working-directory: target
        run: |
          mkdir dist && cd dist
          for built in ../built/*; do cp "$built"/* .; done
          sha256sum portwarden* >SHA256SUMS
      - name: Create the release
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          scripts/release-notes "$GITHUB_REF_NAME" "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" >target/notes.md
          gh release create "$GITHUB_REF_NAME" --verify-tag --notes-file target/notes.md target/dist/*
