name: tests
on:
  pull_request:
  push:
    branches: [main]
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  ci:
    runs-on: ubuntu-latest
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # The tests of upgrades run earlier releases.
      - uses: actions/setup-python@v6 # For `make test-newest-python`.
        with:
          python-version: "3.15"
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: .ci/run
        timeout-minutes: 60
      - if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
        run: make test-release
  chaos:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    timeout-minutes: 40
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: mkdir "$RUNNER_TEMP/chaos" && TMPDIR="$RUNNER_TEMP/chaos" make chaos LAYER=workflows
        timeout-minutes: 30
      # A data folder may have a socket, which only tar can leave out.
      - if: failure()
        run: tar -czf chaos.tar.gz -C "$RUNNER_TEMP" chaos
      - if: failure()
        uses: actions/upload-artifact@v6
        with:
          name: chaos
          path: chaos.tar.gz
