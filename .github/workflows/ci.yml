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
      - name: Cache the tools, the compiled dependencies and the last release
        uses: actions/cache@v5
        with:
          key: ${{ inputs.part || 'default' }}-${{ hashFiles('Cargo.*', '.ci/tools', 'deploy/release/debian.Dockerfile', 'tests/outer/storage/rolling/released.py') }}
          # Every run compiles our own crates again, so they are left out.
          path: |
            target/ci/npm
            target/ci/registry
            target/ci/released
            target/ci/venv
            target/ci/target/**/.fingerprint/*
            target/ci/target/**/build/*
            target/ci/target/**/deps/*.d
            target/ci/target/**/deps/lib*
            !target/ci/target/**/*magpie*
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
