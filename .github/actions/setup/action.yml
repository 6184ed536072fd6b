name: Set up
description: Installs the toolchains that Debian 12 lacks. ./test installs everything else.
runs:
  using: composite
  steps:
    # The runner's user owns the checkout, and the container runs as root.
    - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      shell: bash
    - run: rustup component add clippy rustfmt llvm-tools
      shell: bash
    - uses: actions/setup-go@v5
      with:
        go-version-file: tests/clients/go/go.mod
        cache: false
    - uses: actions/setup-node@v4
      with:
        node-version: 20
    - uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none
