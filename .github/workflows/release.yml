name: Release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read
jobs:
  test:
    uses: ./.github/workflows/test.yml
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    container:
      # The binary must not need a newer C library than the image's.
      image: rust:1.100-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/setup
      - name: Compare the tag with the versions
        run: |
          grep -xF "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
          grep -xF "appVersion: ${GITHUB_REF_NAME#v}" deploy/helm/warrenmq/Chart.yaml
      - run: deploy/pgo.sh
      - name: Build and test the packages
        run: .ci/run packages kubernetes
        env:
          WARRENMQ_BIN: target/release/warrenmq
          PULL_BASE_IMAGE: "1"
      - name: Build the static archive
        run: |
          deploy/pgo.sh "target/$(uname -m)-unknown-linux-gnu/release/warrenmq" deploy/tarball.sh target/packages
          cd target/packages
          sha256sum warrenmq[-_]* >SHA256SUMS
      - uses: actions/upload-artifact@v7
        with:
          name: packages
          path: target/packages
  publish:
    needs: [test, build]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: packages
      - run: >-
          gh release create "$GITHUB_REF_NAME" ./* --verify-tag
          --notes "See the [changelog]($GITHUB_SERVER_URL/$GH_REPO/blob/$GITHUB_REF_NAME/CHANGELOG.md)."
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
