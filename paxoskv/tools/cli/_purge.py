"""``paxoskv purge``: forget deleted keys."""

from __future__ import annotations

import logging
import signal
from collections.abc import Awaitable, Callable
from functools import partial
from threading import current_thread, main_thread
from typing import Final

import click
import trio

from paxoskv._base.naming import naming
from paxoskv._base.tasks import background_nursery
from paxoskv._system import SIGHUP
from paxoskv.client.admin import purging
from paxoskv.client.client import Client

from ._client import ClientOptions, with_client
from ._output import count, note, show_result, warn
from ._params import JSON_OPTION, PREFIX, doubt_about

_INTERRUPTED: Final = (
    "paxoskv: the purge was interrupted, and no live key has changed; run the same command again "
    "to finish it. That also thaws a range that `paxoskv status` shows as frozen"
)


@click.command()
@click.argument("prefix", type=PREFIX)
@click.option("--enable", is_flag=True, help="Enable purging for PREFIX, for good, and purge.")
@click.option("--dry-run", is_flag=True, help="Only count the keys, and change nothing.")
@JSON_OPTION
@with_client
def purge(prefix: str, enable: bool, dry_run: bool, as_json: bool, client: ClientOptions) -> None:
    """Forget the deleted and expired keys with a prefix.

    Their old values go too. Live keys do not change, versions are never reused, and clients keep
    working. Run it from a timer. It may be killed or repeated at any time.

    The first run needs --enable, which only a restore undoes. From then on, an unused key with
    PREFIX reads as deleted, so `set KEY 0` fails there: use `create`.

    Every member must be up and reach a quorum, and a new member must have finished copying the
    keys. Otherwise this exits with 4 after --timeout. It exits with 6 if the prefix is refused, or
    the certificate is limited.
    """
    logging.basicConfig(format="%(message)s", level=logging.INFO)
    if doubt := doubt_about(prefix, "the command"):
        warn(f"{prefix!r} {doubt}")
    job = partial(purging.purge, prefix=prefix, enable=enable, dry_run=dry_run)
    with naming(f"purge {prefix!r}"):
        keys = client.operate(job if dry_run else partial(_until_signal, job))
    text = f"{'would purge' if dry_run else 'purged'} {count(keys, 'deleted key')}"
    if as_json:
        show_result({"prefix": prefix, "purged": keys}, text, as_json, dry_run=dry_run)
    else:  # also into a pipe, where released scripts read this text
        click.echo(text)


async def _until_signal(job: Callable[[Client], Awaitable[int]], client: Client) -> int:
    """Run a purge. A signal first cancels it, so that it aborts its step, and then takes effect."""
    ending = signal.SIGINT, signal.SIGTERM, SIGHUP
    handled = [each for each in ending if signal.getsignal(each) is not signal.SIG_IGN]
    received: list[int] = []

    async def cancel_on_signal() -> None:
        with trio.open_signal_receiver(*handled) as signals:
            received.append(await anext(signals))
        running.cancel()

    with trio.CancelScope() as running:
        async with background_nursery() as nursery:
            if handled and current_thread() is main_thread():
                nursery.start_soon(cancel_on_signal)
            return await job(client)
    note(_INTERRUPTED)
    signal.raise_signal(received[0])
    raise click.Abort  # the first process of a container survives its own signal
