name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  search:
    runs-on: ubuntu-latest
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install 1.95 --profile minimal && rustup default 1.95
      - uses: Swatinem/rust-cache@v2
      - uses: mamba-org/setup-micromamba@v2
      - run: .ci/nightly 2>&1 | tee nightly.log
        shell: bash
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: failures
          path: |
            nightly.log
            fuzz/artifacts
