name: Install the other languages
description: Installs the versions of Python, Node.js, Go, Java and C that the linters and the slow suites need.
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
    # The runner's default compiler does not know C23, and its Maven may be too old.
    - shell: bash
      run: |
        sudo update-alternatives --install /usr/bin/cc cc /usr/bin/gcc-14 100
        mvn --quiet --batch-mode dependency:unpack \
          -Dartifact=org.apache.maven:apache-maven:3.10.3:tar.gz:bin -DoutputDirectory="$RUNNER_TEMP" \
          -DmarkersDirectory="$RUNNER_TEMP/markers"
        echo "$RUNNER_TEMP/apache-maven-3.10.3/bin" >>"$GITHUB_PATH"
      working-directory: ${{ runner.temp }}
