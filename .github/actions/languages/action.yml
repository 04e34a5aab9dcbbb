name: Install the other languages
description: Installs the versions of Python, Node.js, Go and Java that the linters and the slow suites need.
runs:
  using: composite
  steps:
    - uses: actions/setup-python@v6
      with:
        python-version-file: .python-version
    - uses: actions/setup-node@v6
      with:
        node-version-file: scripts/linters/package.json
    - uses: actions/setup-go@v6
      with:
        go-version-file: tests/gateway-conformance/go.mod
        cache: false
    - uses: actions/setup-java@v5
      with:
        distribution: temurin
        java-version: "25"
