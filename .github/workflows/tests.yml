# Runs both test tiers on each push, the slow tests after each merge, and the randomised campaigns every night.
# Each campaign picks a new seed and prints it. This workflow has not yet run on GitHub.
# Its container cannot create namespaces, so it skips the tests that need them, such as the commands of docs/design.md.
name: Tests

on:
  push:
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    name: ${{ matrix.campaign || 'tests' }} (Python ${{ matrix.python }})
    runs-on: ubuntu-latest
    timeout-minutes: 120
    container:
      # All images are Debian 12, whose own Python is the oldest that we support.
      image: ${{ matrix.python == '3.11' && 'debian:12' || format('python:{0}-slim-bookworm', matrix.python) }}
      # Tests kill processes, whose orphans must be reaped, and keep their temporary files in /dev/shm.
      # With --shm-size, Docker would mount it noexec, and the tests would use the disk instead.
      options: --init --tmpfs /dev/shm:exec,size=6g,mode=1777
    strategy:
      fail-fast: false
      matrix:
        # The empty name stands for `make test` and `make test-integration`.
        campaign: >-
          ${{ fromJSON(github.event_name == 'push' && github.ref == 'refs/heads/main' && '["", "test-long"]'
          || (github.event_name == 'push' || github.event_name == 'pull_request') && '[""]'
          || '["sim", "chaos", "chaos-lifecycle", "costs", "security", "quotes", "chaos-shop", "fuzz", "damage", "audit", "test-long"]') }}
        # The tests run on every supported version, and the campaigns only on the oldest.
        python: >-
          ${{ fromJSON((github.event_name == 'push' || github.event_name == 'pull_request')
          && '["3.11", "3.12", "3.13", "3.14"]' || '["3.11"]') }}
        exclude:
          - {campaign: test-long, python: "3.12"}
          - {campaign: test-long, python: "3.13"}
          - {campaign: test-long, python: "3.14"}
    steps:
      - name: Install Debian packages
        run: |
          apt-get update -q
          apt-get install -q -y --no-install-recommends ca-certificates curl git make openssl procps python3-venv
          # Slow tests that need these programs are skipped without them.
          apt-get install -q -y --no-install-recommends age jq
          git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0  # some tests read earlier commits
          persist-credentials: false
      - run: .ci/install-programs
      - if: ${{ !matrix.campaign }}
        run: .ci/run
      - if: ${{ matrix.campaign }}
        run: make verify NAME=${{ matrix.campaign }}
      - name: Upload the logs and seed of a failed campaign
        if: ${{ failure() && matrix.campaign }}
        uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.campaign }}
          path: .verify
          include-hidden-files: true
