name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

env:
  PIP_NO_CACHE_DIR: "1" # the cache would keep a second copy of each torch

# The runners are pinned: on Ubuntu 26.04, /tmp is a RAM disk that may not hold the wheels of our parallel installs.
jobs:
  # A job for each part, because a runner's disk holds two environments with torch, and the whole run needs three.
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        part: [lint, pages, quick, oldest, suite, gpu, libraries]
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 11 # the last ten commits select further cases
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: .ci/run ${{ matrix.part }}

  pythons:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        python-version: ["3.10", "3.15"]
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python-version }}
      - run: make demo
      - run: make test
