# Runs the README's first two commands on a fresh machine. `bash .ci/run` has the whole test suite, and `--release` all checks.
name: README

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  demo-and-test:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: sudo apt-get update && sudo apt-get install --yes python3 python3-venv make git curl
      - run: make demo
      - run: make test
