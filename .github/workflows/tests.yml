# This workflow has never run. It has only been checked with actionlint.
name: tests

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  main:
    name: main checks on Linux
    runs-on: ubuntu-latest
    timeout-minutes: 40
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: .ci/run

  nightly:
    name: all tests on Linux
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      # The runner has Chromium and Docker already.
      - run: sudo apt-get update && sudo apt-get install --yes --no-install-recommends prometheus
      # The tests in tests/machines need user namespaces, which Ubuntu restricts.
      - run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - run: make test-all
      - run: make compose

  chaos:
    name: real processes under faults
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      # Each night has other seeds.
      - run: make chaos RUNS=100 FIRST=$((GITHUB_RUN_NUMBER * 100))
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: failed-histories
          path: runs/history

  # The other jobs use the versions in constraints.txt. This one shows whether a new release breaks the package.
  newest:
    name: newest libraries on Python ${{ matrix.python }}
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        python: ["3.11", "3.14"]
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - run: make constraints
      - run: git diff constraints.txt
      - run: make demo
      - run: make test
      - run: make test-rest

  portable:
    name: portable tests on ${{ matrix.system }}
    runs-on: ${{ matrix.system }}
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        system: [ubuntu-latest, macos-latest, windows-latest]
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.13"
      - run: python -m pip install --constraint constraints.txt pip
      - run: python -m pip install --constraint constraints.txt --build-constraint constraints.txt --editable ".[all]" --group test
      - run: python -m pytest -n 2 "@tests/portable.txt"
      - run: paramserver demo
