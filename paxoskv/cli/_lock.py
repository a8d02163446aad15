"""``paxoskv lock`` runs a command while it holds a lock; ``contenders`` shows who has one."""

from __future__ import annotations

import json
import math
import signal
import sys
from collections.abc import AsyncIterator, Callable
from typing import Final

import click
import trio

from ..errors import PaxosKVError
from ..kv import KV
from ..locks import Block, Held, check_owner
from ..tasks import unwrapped
from ._client import Client, with_client
from ._exits import EXIT_NOTHING, EXIT_OURS
from ._guard import Guard, Order
from ._output import heard_or_not, warn
from ._params import KEY, TTL, WAIT

_END: Final = 0.2  # for this part of the ttl, a command that is asked to end may go on
_KILL: Final = 0.05  # so much earlier than it must be dead it is killed
_LOOK: Final = 0.05  # in such parts of the ttl, the guard is told of renewals


def _check_owner(_context: click.Context, _option: click.Parameter, owner: object) -> str | None:
    try:
        return check_owner(owner)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


@click.command()
@click.argument("name", type=KEY)
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
@click.option(
    "--wait",
    type=WAIT,
    default=math.inf,
    metavar="SECONDS",
    help="How long to wait for others; 0: not at all.  [default: for ever]",
)
@click.option(
    "--ttl",
    type=TTL,
    default=10.0,
    show_default=True,
    metavar="SECONDS",
    help="How long the lock stays with a holder that is dead or cut off.",
)
@click.option(
    "--owner",
    callback=_check_owner,
    metavar="NAME",
    help="What `paxoskv contenders` shows for this process.  [default: HOST:PID]",
)
@with_client
def lock(
    name: str, command: tuple[str, ...], wait: float, ttl: float, owner: str | None, client: Client
) -> int:
    """Run COMMAND while nobody else has the lock NAME; write -- before it.

    The exit code is that of COMMAND, or 3 if others have the lock for longer than --wait. If the
    lock is lost, COMMAND is asked to end, and killed before anybody else can have the lock. It is
    killed at once if this process dies. PAXOSKV_TOKEN is a number that grows from holder to holder.
    """

    def locked(kv: KV) -> Block:
        return kv.lock(name, ttl=ttl, wait=wait, owner=owner)

    guard = Guard(command)
    try:
        with unwrapped():
            code = trio.run(_run, guard, locked, ttl, client)
    except _Ended as ended:
        code = 128 + ended.signal
    except TypeError as error:  # the key holds something else
        raise PaxosKVError(str(error)) from None
    finally:
        guard.end()
    return code


@click.command()
@click.argument("name", type=KEY)
@click.option("--json", "as_json", is_flag=True, help="JSON objects, also in a terminal.")
@with_client
def contenders(name: str, as_json: bool, client: Client) -> int:
    """Print who holds the lock NAME, and who waits for it.

    The holder comes first. The exit code is 1 if the lock is free.
    """
    try:
        owners = client.call(lambda kv: kv.contenders(name))
    except TypeError as error:  # the key holds something else
        raise PaxosKVError(str(error)) from None
    for position, owner in enumerate(owners):
        if as_json or not sys.stdout.isatty():
            click.echo(json.dumps({"owner": owner, "holds": not position}, separators=(",", ":")))
        else:
            click.echo(f"{'waits' if position else 'holds'}  {owner}")
    if owners:
        return 0
    with heard_or_not():
        click.echo(f"the lock {name!r} is free", err=True)
    return EXIT_NOTHING


class _Ended(Exception):  # noqa: N818 - no error
    """A signal has ended the wait for the lock."""

    def __init__(self, number: int) -> None:
        super().__init__(number)
        self.signal = number


async def _run(guard: Guard, locked: Callable[[KV], Block], ttl: float, client: Client) -> int:
    """Run the command when it has the lock, and return its exit code."""
    heard = [signal.SIGHUP, signal.SIGINT, signal.SIGTERM]
    heard = [each for each in heard if signal.getsignal(each) is not signal.SIG_IGN]
    with trio.open_signal_receiver(*heard) as signals:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_pass_on, signals, guard)
            async with client.open() as kv, locked(kv) as held:
                with guard.killing():  # before the lock is free
                    code = await _wait(guard, held, ttl)
            nursery.cancel_scope.cancel()
    return code


async def _pass_on(signals: AsyncIterator[int], guard: Guard) -> None:
    """Pass signals on to the command. If it has not begun, end the wait."""
    async for number in signals:
        if not guard.order:
            raise _Ended(number)
        guard.tell(guard.order._replace(signal=number))


async def _wait(guard: Guard, held: Held, ttl: float) -> int:
    """Wait for the end of the command, and return its exit code: never 0 if it was cut short.

    Raises:
        PaxosKVError: the guard was killed, and so is the command.
    """
    while True:
        order = Order(held.token, held.until - _END * ttl, held.until - _KILL * ttl)
        if order != guard.order:
            guard.tell(order)
        with trio.move_on_after(_LOOK * ttl):
            await trio.lowlevel.wait_readable(guard.socket)
            told = guard.socket.recv(2)
            if not told:
                raise PaxosKVError("the process that guards the command was killed")
            code, late = told
            if late:
                warn(f"{held} was lost, for it was not renewed in time; the command was ended")
            return code or (EXIT_OURS if late else 0)
