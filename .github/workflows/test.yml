# Runs ./test for the other workflows.
name: Test
on:
  workflow_call:
    inputs:
      arguments:
        type: string
        default: ""
      timeout-minutes:
        type: number
        default: 120
permissions:
  contents: read
jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ inputs.timeout-minutes }}
    container:
      image: rust:1.100-bookworm
      # The tests create network and mount namespaces.
      options: --privileged --init
    steps:
      - uses: actions/checkout@v7
        with:
          # The upgrade tests build earlier releases from the history.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: xargs .ci/run <<<"$ARGUMENTS"
        shell: bash
        env:
          ARGUMENTS: ${{ inputs.arguments }}
          CARGO_INCREMENTAL: "0"
      - if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: logs ${{ inputs.arguments || 'default' }}
          path: target/test-logs
