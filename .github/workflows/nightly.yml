name: Nightly
on:
  schedule:
    - cron: "23 1 * * *"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  # `./test night` runs in parts, because a job is limited to six hours.
  night:
    strategy:
      fail-fast: false
      matrix:
        steps:
          - previous rust
          - fuzz
          - regression growth
          - oldest packages kubernetes
          - fmt lint clippy doc deny advisories python node go java examples page
    uses: ./.github/workflows/test.yml
    with:
      arguments: night ${{ matrix.steps }}
      timeout-minutes: 360
