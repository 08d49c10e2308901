name: CI
on:
  push:
    branches: [main]
  pull_request:
permissions:
  contents: read
jobs:
  ci:
    timeout-minutes: 90
    runs-on: ubuntu-latest
    container:
      image: debian:12
      options: --privileged --init --shm-size=2g # The tests create network namespaces, mounts and loop devices.
    steps:
      - run: apt-get update && apt-get install -y bzip2 ca-certificates curl gcc git procps python3-dev python3-venv
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # The upgrade tests run earlier releases.
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: .ci/run
