name: CI

on:
  push:
    branches: ["**"]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.ref != 'refs/heads/main' }}

jobs:
  unprivileged:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: .github/prepare-runner
      - run: make lint-workflows
      - name: Stop Docker, which the runner's user could use
        run: sudo systemctl stop docker.socket docker.service
      - run: cargo test
      - run: make site

  end-to-end:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: .github/prepare-runner
      - uses: ./.github/actions/languages
      - run: .github/as-root .ci/run
      - if: failure()
        uses: actions/upload-artifact@v6
        with:
          name: test-logs
          path: target/test-logs/
          retention-days: 14
