name: Scheduled

on:
  schedule:
    - cron: "17 3 * * *" # advisories
    - cron: "43 3 * * 0" # slow suites and the container
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: scheduled-${{ github.event.schedule || github.ref }}

jobs:
  advisories:
    if: github.event.schedule != '43 3 * * 0'
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: make advisories

  slow:
    if: github.event.schedule != '17 3 * * *'
    name: ${{ matrix.suite }}
    runs-on: ${{ matrix.runner || 'ubuntu-24.04' }}
    timeout-minutes: ${{ matrix.minutes || 120 }}
    strategy:
      fail-fast: false
      matrix:
        include:
          - { suite: test-all, minutes: 180 }
          - { suite: vm-test, minutes: 350 }
          - { suite: install-test, before: deps }
          - { suite: sim }
          - { suite: faults, before: test-deps example-images }
          - { suite: upgrade, before: test-deps example-images }
          - { suite: gateway-conformance, before: deps example-images }
          - { suite: lessons, before: test-deps }
          - { suite: book-labs, before: test-deps }
          - { suite: shims, before: deps }
          - { suite: clients, before: deps }
          - { suite: arm64-test, runner: ubuntu-24.04-arm }
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
          fetch-depth: 0 # `make upgrade` builds the released commit
      - run: .github/prepare-runner
      - uses: ./.github/actions/languages
      - run: .github/as-root make ${{ matrix.before }} ${{ matrix.suite }}
      - if: failure()
        uses: actions/upload-artifact@v6
        with:
          name: test-logs-${{ matrix.suite }}
          path: |
            target/test-logs/
            target/clients/results/*.log
          if-no-files-found: ignore
          retention-days: 14

  container:
    if: github.event.schedule != '17 3 * * *'
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
        profile: [release, demo]
    env:
      SKIFF_PROFILE: ${{ matrix.profile }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: .github/prepare-runner
      - run: .github/test-container
