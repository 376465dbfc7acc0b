name: ci

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v6
        with:
          # The tests build the last release, and compare the contract with it.
          fetch-depth: 0
          persist-credentials: false
      # Cargo rebuilds Pulsar's own crates in any case, because the checkout's files are newer than the cache.
      - name: Cache the libraries and the tests' tools
        uses: actions/cache@v5
        with:
          path: |
            ~/.cargo/registry/index
            ~/.cargo/registry/cache
            target/*/build
            target/tools
          key: libraries-ubuntu-24.04-${{ hashFiles('Cargo.lock', 'Cargo.toml', '.cargo/*.toml', 'ci', 'tests/ci/rust-version') }}
      - name: Cache the program of the last release
        uses: actions/cache@v5
        with:
          path: target/previous/pulsar-*
          key: last-release-ubuntu-24.04-${{ hashFiles('tests/previous.sh') }}
      - run: ./ci
      - if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: ci-logs
          path: target/ci-logs
