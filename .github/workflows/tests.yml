name: Tests

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  readme:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6 # the version in .python-version
      - run: make demo
      - run: make test
      - run: make test-compiled SYNOD_OPT_LEVEL=1

  new-user:
    runs-on: ${{ matrix.system }}
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        system: [macos-latest, windows-latest]
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6 # the version in .python-version
      - run: python -m pip install . fastapi httpx psutil pytest
      - run: python -m pytest tests/platforms/steps

  gate:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    container:
      image: debian:bookworm
      # The tests make network namespaces and containers, and keep their files in memory.
      options: --init --privileged --tmpfs /dev/shm:exec,size=6g --volume /var/lib/containers
    steps:
      - run: apt-get update && apt-get install --yes ca-certificates git procps
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
          fetch-depth: 0 # the tests of upgrades take the previous release from the history
      - run: git config --global --add safe.directory "$PWD"
      - uses: mamba-org/setup-micromamba@v2 # installs Python
      - run: bash .ci/run
