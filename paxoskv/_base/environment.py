"""The variables that configure a client without addresses. The command reads the same ones."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from .identity import split_addresses

TLS_VARIABLES: Final = "PAXOSKV_CA", "PAXOSKV_CERT", "PAXOSKV_KEY"


def addresses_from_environment() -> list[str]:
    """Return the addresses in ``PAXOSKV_CLUSTER``, or raise ``ValueError`` if it is not set."""
    addresses = os.environ.get("PAXOSKV_CLUSTER", "")
    if not addresses.strip():
        raise ValueError("pass the addresses of the cluster, or set PAXOSKV_CLUSTER")
    return split_addresses(addresses)


def tls_files_from_environment() -> list[Path]:
    """Return the files in ``TLS_VARIABLES``, as absolute paths; none if no variable is set.

    Raises:
        ValueError: only some are set.
    """
    files = [os.environ.get(name, "") for name in TLS_VARIABLES]
    if any(files) and not all(files):
        raise ValueError(f"for TLS, set {', '.join(TLS_VARIABLES)}: all three, or none")
    return [Path(each).absolute() for each in files if each]
