"""Tests that need root: real file systems, and networks between hosts.

``python -m tests.hosts`` (``nox -s hosts``) runs them in mount, network and PID namespaces of their
own. So they have no link to the machine's network, and no mount or process outlasts them. A plain
``pytest`` does not collect them.
"""

ISOLATED = "PAXOSKV_TESTS_ISOLATED"
"""The environment variable that is set inside these namespaces."""
