name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  suite:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    strategy:
      fail-fast: false
      matrix:
        # The thorough run installs the newest libraries, so its result can change without a commit.
        run: [full, thorough]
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
      # A container sees only the loop devices that existed at its start, and `make power-cuts` needs more.
      - run: for n in $(seq 0 31); do test -e "/dev/loop$n" || mknod "/dev/loop$n" b 7 "$n"; done
      - run: bash .ci/run --${{ matrix.run }}

  soak:
    # An hour finds slower leaks than the short run in `.ci/run --thorough`.
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      image: debian:bookworm
      options: --init
    steps:
      - run: apt-get update && apt-get install --yes ca-certificates git haproxy make
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2 # installs Python
      - run: make soak MINUTES=60

  power-cuts:
    # More cuts than in `.ci/run --thorough`, and without a container.
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - run: sudo apt-get update && sudo apt-get install --yes btrfs-progs xfsprogs
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6 # the version in .python-version
      - run: make .venv/.tests
      - run: sudo make power-cuts CUTS=20
