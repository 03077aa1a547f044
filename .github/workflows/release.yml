# Builds both distributions and publishes them on PyPI when a version tag is pushed. CONTRIBUTING.md describes the setup.
# This workflow has not yet run on GitHub.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions: {}

jobs:
  build:
    runs-on: ubuntu-latest
    timeout-minutes: 10
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
      - name: Build with the pinned backend
        run: |
          python -m pip install --constraint constraints.txt build hatchling
          python -m build --no-isolation --outdir dist .
          python -m build --no-isolation --outdir dist deploy/kvstore-shop
      - name: Check that the tag matches the version
        run: |
          if ! test -f "dist/kvstore_raft-${GITHUB_REF_NAME#v}.tar.gz"; then
              echo "::error::$GITHUB_REF_NAME does not match __version__ in kvstore/__init__.py. Fix one, and tag again"
              exit 1
          fi
      - name: Check that the wheels install and start
        run: |
          python -m pip install --constraint constraints.txt dist/*.whl
          kvstore --help
          kvstore-shop --help
      - uses: actions/upload-artifact@v4
        with:
          name: dist
          path: dist

  # Only this job can obtain a token from PyPI, and it runs none of the repository's code.
  publish:
    needs: build
    runs-on: ubuntu-latest
    timeout-minutes: 10
    environment: pypi
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: dist
          path: dist
      - uses: pypa/gh-action-pypi-publish@release/v1
