name: newest dependencies
on:
  schedule: [{cron: "17 4 * * 1"}]
  workflow_dispatch:
jobs:
  newest:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with: {python-version-file: .python-version}
      - run: make test-newest
        env: {PIP_NO_CACHE_DIR: "1"}  # a second copy of torch with CUDA could fill the runner's disk
