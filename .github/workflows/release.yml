# Builds the artifacts of a tag such as v0.1.0, and attaches them to a draft release (docs/CONTRIBUTING.md).
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  packages:
    name: tarball and Debian package (${{ matrix.runner }})
    runs-on: ${{ matrix.runner }}
    # The binary needs the glibc that it was built with, so this is the oldest supported distribution.
    container: rust:1-bookworm
    timeout-minutes: 90
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    steps:
      - uses: actions/checkout@v7
      - run: git config --global --add safe.directory "$PWD"
      - run: apt-get update && apt-get install --yes --no-install-recommends debhelper jq
      - run: rustup component add llvm-tools
      - run: systemd/package/build
      - name: Check that the tag is the version
        run: ls "target/dist/sloop-${GITHUB_REF_NAME#v}-$(uname -m)-linux.tar.gz"
      - uses: actions/upload-artifact@v7
        with:
          name: packages-${{ matrix.runner }}
          path: target/dist/sloop*

  image:
    name: container image (${{ matrix.runner }})
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    steps:
      - uses: actions/checkout@v7
      - run: |
          version=${GITHUB_REF_NAME#v}
          docker build --file docs/deploy/Containerfile --tag "sloop:$version" .
          docker run --rm "sloop:$version" --version
          docker save "sloop:$version" | gzip >"sloop-image-$version-$(uname -m).tar.gz"
      - uses: actions/upload-artifact@v7
        with:
          name: image-${{ matrix.runner }}
          path: sloop-image-*.tar.gz

  wheel:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - run: python3 -m pip wheel --no-deps --wheel-dir dist ./src/python
      - uses: actions/upload-artifact@v7
        with:
          name: wheel
          path: dist/*.whl

  draft:
    needs: [packages, image, wheel]
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    env:
      GH_TOKEN: ${{ github.token }}
      GH_REPO: ${{ github.repository }}
    steps:
      - uses: actions/download-artifact@v8
        with:
          merge-multiple: true
      - run: sha256sum sloop* >SHA256SUMS
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "See docs/CHANGELOG.md." sloop* SHA256SUMS
