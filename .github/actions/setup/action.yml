name: Set up
description: Installs Go, Node.js, Java, Maven and micromamba. ./test installs Python and everything else.
runs:
  using: composite
  steps:
    # The runner's user owns the checkout, and the container runs as root.
    - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      shell: bash
    - run: rustup component add clippy rustfmt llvm-tools
      shell: bash
    - uses: actions/setup-go@v7
      with:
        go-version-file: tests/clients/go/go.mod
        cache: false
    - uses: actions/setup-node@v7
      with:
        node-version: 26
    - uses: actions/setup-java@v6
      with:
        distribution: temurin
        java-version: 25
    # Debian's Maven is too old for the builds. It only downloads the required release.
    - run: |
        apt-get update -qq
        apt-get install -y -qq --no-install-recommends maven
        mvn --batch-mode --quiet dependency:copy -Dartifact="org.apache.maven:apache-maven:$MAVEN_VERSION:tar.gz:bin" -DoutputDirectory="$RUNNER_TEMP"
        tar -xzf "$RUNNER_TEMP/apache-maven-$MAVEN_VERSION-bin.tar.gz" -C "$RUNNER_TEMP"
        echo "$RUNNER_TEMP/apache-maven-$MAVEN_VERSION/bin" >>"$GITHUB_PATH"
      shell: bash
      env:
        MAVEN_VERSION: 3.10.3
    - uses: mamba-org/setup-micromamba@v3
      with:
        init-shell: none
