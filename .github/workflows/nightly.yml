name: Nightly
on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  search:
    strategy:
      fail-fast: false
      matrix:
        command: [release-check scenarios, release-check mutation, soak --duration 2h]
    timeout-minutes: 350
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
      - run: .ci/prepare
      - run: ./dev ${{ matrix.command }}
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: evidence-${{ strategy.job-index }}
          path: |
            build/release-check
            plasma-lab
