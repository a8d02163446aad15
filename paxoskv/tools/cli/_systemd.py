"""Notifications for a service manager, as ``sd_notify(3)`` describes them."""

from __future__ import annotations

import logging
import os
import socket
from typing import Final

import trio

logger: Final = logging.getLogger("paxoskv.cli._systemd")

_SEND_TIMEOUT: Final = 2.0  # seconds; a manager that does not read must not hold up the acceptor


class ServiceManager:
    """The service manager that has started this process. If there is none, this does nothing.

    Its variables are removed from the environment, so that no child process sends notifications
    in this one's name.
    """

    def __init__(self) -> None:
        self._address = os.environ.pop("NOTIFY_SOCKET", "")
        microseconds = os.environ.pop("WATCHDOG_USEC", "")
        is_watched = os.environ.pop("WATCHDOG_PID", "") in {"", str(os.getpid())}
        self._watchdog = int(microseconds) / 1e6 if is_watched and microseconds.isdecimal() else 0
        self._has_warned = False

    async def report_ready(self) -> None:
        """Report that the service is ready. Then feed the manager's watchdog, if it has one."""
        await self._send("READY=1")
        while self._address and self._watchdog:
            await self._send("WATCHDOG=1")
            await trio.sleep(self._watchdog / 3)

    async def report_stopping(self) -> None:
        """Report that the service has begun to stop."""
        await self._send("STOPPING=1")

    async def _send(self, state: str) -> None:
        if not self._address:
            return
        is_abstract = self._address.startswith("@")
        address = f"\0{self._address[1:]}" if is_abstract else self._address
        try:
            with (
                trio.fail_after(_SEND_TIMEOUT),
                trio.socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender,
            ):
                await sender.connect(address)
                await sender.send(state.encode())
        except (OSError, trio.TooSlowError) as error:
            if not self._has_warned:
                self._has_warned = True
                reason = str(error) or "it does not read"
                logger.warning("cannot notify NOTIFY_SOCKET=%s: %s", self._address, reason)
