name: Nightly

on:
  schedule:
    - cron: "23 1 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  # The whole long tier takes more time than one job may.
  long:
    strategy:
      fail-fast: false
      matrix:
        part: [checks, simulation, administration, deployment, messaging, protocol, resilience, scale, storage]
    uses: ./.github/workflows/ci.yml
    with:
      part: ${{ matrix.part }}
