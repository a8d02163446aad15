"""Run a script in an interpreter of its own, for tests of forks and of the exit."""

from __future__ import annotations

import os
import subprocess
import sys
from textwrap import dedent

_PRELUDE = """
import asyncio, os, signal, sys, threading, time, traceback, warnings
warnings.simplefilter("ignore", DeprecationWarning)  # newer Pythons warn of forks beside threads

def fork(function):
    if child := os.fork():
        return child
    signal.alarm(40)
    try:
        function()
    except BaseException:
        traceback.print_exc()
        os._exit(1)
    os._exit(0)

def join(child):
    assert os.waitpid(child, 0)[1] == 0

def until(condition):
    while not condition():
        time.sleep(0.005)
"""


def run(script: str, addresses: list[str]) -> str:
    """Run a script with ``PAXOSKV_CLUSTER`` set, see that it succeeds, and return all output."""
    done = subprocess.run(
        [sys.executable, "-u", "-c", _PRELUDE + dedent(script)],
        env={**os.environ, "PAXOSKV_CLUSTER": ",".join(addresses)},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=50,
        check=False,
    )
    assert done.returncode == 0, done.stdout
    return done.stdout
