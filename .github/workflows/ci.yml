name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:
    inputs:
      part:
        description: A part of the long tier, to run instead of the default tier
        type: string
        required: true

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v6
        with:
          # The rolling upgrade builds the last release from the history.
          fetch-depth: 0
          persist-credentials: false
      - name: Free disk space for the builds
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - run: deploy/release/in-debian --privileged .ci/run ${PART:+--long "$PART"}
        # Below the six hours of a job, so that the logs are still saved.
        timeout-minutes: 345
        env:
          PART: ${{ inputs.part }}
      - name: Save the logs and the failing plans
        if: always()
        uses: actions/upload-artifact@v6
        with:
          name: logs-${{ inputs.part || 'default' }}-${{ github.run_attempt }}
          path: |
            target/ci/*.log
            target/ci/target/tmp/simulation
            target/ci/target/fuzz/artifacts
