name: release
on:
  push:
    tags: ["v*"]
  workflow_dispatch: # Builds and checks, and publishes nothing.
permissions:
  contents: read
jobs:
  tests:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # The tests of upgrades run earlier releases.
          persist-credentials: false
      - uses: actions/setup-python@v6 # For `make test-newest-python`.
        with:
          python-version: "3.15"
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: .ci/run
  source:
    runs-on: ubuntu-latest
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - name: Check the tag and the changelog, and build
        run: make dist REPOSITORY="$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" TAG="$TAG"
        env:
          TAG: ${{ github.event_name == 'push' && github.ref_name || '' }}
      - uses: actions/upload-artifact@v6
        with:
          name: packages-source
          path: |
            dist/*.tar.gz
            dist/*-none-any.whl
  packages: # Checks the folder that `publish` uploads, also in a manual run.
    needs: [source, site]
    runs-on: ubuntu-latest
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: actions/download-artifact@v7
        with:
          pattern: packages-* # The site is an artifact too.
          path: dist
          merge-multiple: true
      - run: pip install --constraint constraints.txt twine
      - run: twine check --strict dist/*
  site:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - run: make playground docs FOR_INDEX=1
      - uses: actions/upload-pages-artifact@v4
        with:
          path: build/site
  publish-site:
    if: github.event_name == 'push'
    needs: [site, publish]
    runs-on: ubuntu-latest
    timeout-minutes: 10
    environment: github-pages
    permissions:
      pages: write
      id-token: write
    steps:
      - uses: actions/deploy-pages@v4
  publish:
    if: github.event_name == 'push'
    needs: [tests, source, packages, site]
    runs-on: ubuntu-latest
    timeout-minutes: 20
    environment: pypi
    permissions:
      id-token: write # for trusted publishing
    steps:
      - uses: actions/download-artifact@v7
        with:
          pattern: packages-* # The site is an artifact too.
          path: dist
          merge-multiple: true
      - uses: pypa/gh-action-pypi-publish@release/v1
