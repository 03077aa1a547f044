# Every month, tests the newest Python and servers and the oldest packages, and proposes an update of constraints.txt.
# This workflow has not yet run on GitHub.
# It uses pip's resolver because the pins depend on each other, and Dependabot would raise each one separately.
name: Dependencies

on:
  schedule:
    - cron: "43 4 1 * *"
  workflow_dispatch:

permissions: {}

jobs:
  verify:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    container:
      image: debian:12
      options: --init
    permissions:
      contents: read
    steps:
      - name: Install Debian packages
        run: |
          apt-get update -q
          apt-get install -q -y --no-install-recommends ca-certificates curl git make openssl procps python3-venv
          git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: .ci/install-programs
      - run: make verify NAME='newest oldest'

  # Resolving runs the build scripts of new package versions, so this job has no write access.
  resolve:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    container: debian:12
    permissions:
      contents: read
    steps:
      - name: Install Debian packages
        run: |
          apt-get update -q
          apt-get install -q -y --no-install-recommends ca-certificates git python3-venv
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Find the newest compatible versions
        run: |
          python3 -m venv .venv
          .venv/bin/python -m pip install --constraint constraints.txt pip
          .venv/bin/python .ci/update-constraints
      - uses: actions/upload-artifact@v4
        with:
          name: constraints
          path: constraints.txt

  propose:
    needs: resolve
    runs-on: ubuntu-latest
    timeout-minutes: 10
    permissions:
      contents: write
      pull-requests: write
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          name: constraints
          path: ${{ runner.temp }}/resolved
      - name: Open a pull request if a version changed
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          cp "$RUNNER_TEMP/resolved/constraints.txt" constraints.txt
          if git diff --quiet; then exit 0; fi
          git config user.name 'github-actions[bot]'
          git config user.email 'github-actions[bot]@users.noreply.github.com'
          branch="dependencies-$GITHUB_RUN_NUMBER-$GITHUB_RUN_ATTEMPT"
          git switch --create "$branch"
          git commit --all --message 'Update the pinned dependencies'
          git push origin "$branch"
          gh pr create --head "$branch" --title 'Update the pinned dependencies' \
              --body 'Close and reopen this pull request to run the tests, which GitHub does not start for a workflow.'
