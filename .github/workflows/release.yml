# `make dist` builds the sdist and a manylinux wheel into `dist/`, on Linux. It checks their metadata, and fails if the
# wheel lacks its kernels. One wheel serves all versions of Python and torch on its architecture. Other platforms
# install from the sdist.
#
# Before the first upload, create the GitHub environment `pypi` with the maintainers as required reviewers. Then
# register `release.yml` and that environment on PyPI as a *pending* trusted publisher, under your account's publishing
# settings, because the project does not exist there until the first upload. GitHub offers required reviewers only for
# public repositories or with Enterprise. Elsewhere, the job `publish` fails before it uploads anything, so upload the
# workflow's artifacts yourself.

name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

jobs:
  ci:
    uses: ./.github/workflows/ci.yml

  all-tests:
    uses: ./.github/workflows/all.yml

  build:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: make dist
      - name: Check that the tag names the version
        run: ls "dist/ptcollect-${GITHUB_REF_NAME#v}.tar.gz"
      - name: Check that the installed wheel loads its kernels
        run: |
          python -m pip install dist/*.whl
          python -I -c "from ptcollect.kernels import library; assert library.is_available(), library.describe_kernels()"
      - name: Keep only one runner's sdist
        if: runner.arch != 'X64'
        run: rm dist/*.tar.gz
      - uses: actions/upload-artifact@v6
        with:
          name: dist-${{ runner.arch }}
          path: dist
          if-no-files-found: error

  publish:
    needs: [ci, all-tests, build]
    runs-on: ubuntu-24.04
    environment: pypi
    permissions:
      actions: read
      id-token: write # for trusted publishing
    steps:
      # GitHub creates a missing environment without protection, and would then publish without approval.
      - name: Check that the environment requires approval
        env:
          GH_TOKEN: ${{ github.token }}
        run: gh api "repos/$GITHUB_REPOSITORY/environments/pypi" --jq '.protection_rules[].type' | grep -x required_reviewers
      - uses: actions/download-artifact@v7
        with:
          path: dist
          merge-multiple: true
      - uses: pypa/gh-action-pypi-publish@release/v1
