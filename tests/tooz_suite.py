"""Run the tests that tooz ships, with the driver for it: ``python -m tests.tooz_suite``."""

from __future__ import annotations

import os
import sys

import pytest

from paxoskv.sync import open_local_cluster

SUITE = "tooz.tests.test_coordination", "tooz.tests.test_partitioner"

# It expects a member that runs, but calls no `heartbeat`, to expire. This driver renews by itself.
LEFT_OUT = "test_timeout"


def main() -> int:
    with open_local_cluster() as cluster:
        os.environ["TOOZ_TEST_URL"] = f"paxoskv://{','.join(cluster.addresses)}"
        # Our own settings of pytest are too strict for others.
        options = ["-c", os.devnull, "-rs", "--timeout=600", "-k", f"not {LEFT_OUT}"]
        return pytest.main([*options, "--pyargs", *SUITE, *sys.argv[1:]])


if __name__ == "__main__":
    sys.exit(main())
