name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  part:
    name: .ci/run ${{ matrix.part }}
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        part: [check, quick, long, simulations, external, windows, extended]
    # .ci/run installs Debian's packages, as root. Ubuntu has Chromium only as a snap. The tests start PostgreSQL as nobody.
    container:
      image: python:3.14-trixie
      # An init process reaps the orphans of killed nodes, and the strace tests trace processes.
      options: --init --cap-add SYS_PTRACE --shm-size 1g
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the upgrade tests run earlier releases
          persist-credentials: false
      - name: Let root use the checkout, which another user owns
        run: git config --system --add safe.directory '*'
      # The interpreters of actions/setup-python are built for the runner's Ubuntu, not for this container.
      - name: Put the newest Python of .ci/run on PATH
        run: |
          python -m pip install --quiet "$(sed -n 's/^LOCK_TOOL := //p' Makefile)"
          uv python install 3.15
          uv python dir --bin >>"$GITHUB_PATH"
      - name: Install micromamba, which provides Python for Windows and two versions of SQLite
        if: matrix.part == 'windows' || matrix.part == 'external' || matrix.part == 'extended'
        uses: mamba-org/setup-micromamba@v3
      - if: matrix.part == 'external' || matrix.part == 'extended'
        uses: actions/setup-go@v6
        with:
          go-version-file: tests/external/porcupine/go.mod
      - run: bash .ci/run ${{ matrix.part }}
      - name: Keep the source archive and the wheel of a release
        if: matrix.part == 'check' && github.ref_type == 'tag'
        uses: actions/upload-artifact@v7
        with:
          name: dist
          path: dist/
          if-no-files-found: error

  test:
    name: make test (${{ matrix.os }}, Python ${{ matrix.python }})
    runs-on: ${{ matrix.os }}
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix: # .ci/run covers Linux
        include:
          - { os: macos-15, python: "3.14" }
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - name: Raise the limit of open files, which is 256 on macOS, and run the tests
        run: ulimit -Sn 10240 && make test
        env:
          TMPDIR: /tmp # the default on macOS is too long for the paths of Unix sockets
