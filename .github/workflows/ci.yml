name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "0 3 * * *"

permissions:
  contents: read

jobs:
  gate:
    name: ${{ matrix.tier }}
    if: github.event_name != 'schedule'
    runs-on: ubuntu-latest
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        tier: [style, lint, fast, slow, sim, system]
    steps:
      - uses: actions/checkout@v7
      - uses: ./.github/actions/toolchains
      - run: .ci/run setup ${{ matrix.tier }}

  msrv:
    runs-on: ubuntu-latest
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v7
      - run: .ci/run msrv

  nightly:
    name: ${{ matrix.tier }}
    if: github.event_name == 'schedule'
    runs-on: ubuntu-latest
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        tier: [fuzz, timing, interop, codegen, stress, upgrade, mutants, explore, release, models, arm64, distributions]
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
      - uses: ./.github/actions/toolchains
      - run: .ci/run setup ${{ matrix.tier }}
