# These checks need no root. .ci/run has the others; see CONTRIBUTING.md.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  nox:
    name: nox on Python ${{ matrix.python }}
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        python: ["3.11", "3.15"]
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: ${{ matrix.python }}
      - run: python -m pip install --constraint constraints.txt nox uv
      # The runner has a Python of its own, which plain nox would prefer if it is the older one.
      - run: nox --python ${{ matrix.python }}

  readme:
    name: README on ${{ matrix.os }}
    runs-on: ${{ matrix.os }}
    timeout-minutes: 15
    strategy:
      fail-fast: false
      matrix:
        os: [macos-latest, windows-latest]
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: "3.14" # the newest one on which members use RocksDB
      # A user installs without the pins.
      - run: pip install '.[tls]'
      - run: paxoskv demo
      - name: Use the store of paxoskv dev from Python
        timeout-minutes: 3
        shell: python # the two systems share no shell that can start and stop a server
        run: |
          import os
          import re
          import subprocess

          import paxoskv


          def rename(seen):
              return {"foo": paxoskv.Delete(), "bar": paxoskv.Put(seen["foo"].val)}


          with subprocess.Popen(["paxoskv", "dev"], stdout=subprocess.PIPE, text=True) as dev:
              try:
                  ready = next(line for line in dev.stdout if "PAXOSKV_CLUSTER" in line)
                  os.environ["PAXOSKV_CLUSTER"] = ",".join(re.findall(r"[\d.]+:\d+", ready))
                  kv = paxoskv.sync.connect()
                  kv.set("foo", 0, "first")
                  kv.transact(["foo", "bar"], rename)
                  assert kv.get("foo") is None
                  assert kv.get("bar").val == "first"
              finally:
                  dev.terminate()
      - run: python -m bench duel --simulate --jitter 5 --round-trips 100 --proposers 8
