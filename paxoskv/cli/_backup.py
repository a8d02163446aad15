"""``paxoskv backup`` and ``paxoskv restore``."""

from __future__ import annotations

import logging
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from threading import current_thread, main_thread

import click
from click.core import ParameterSource

from .._base.identity import Address
from ..backup.file import Guarantee, Summary, reading, writing
from ..backup.online import back_up
from ..backup.restore import as_text, restore
from ..backup.survivors import back_up_directories
from ..errors import Unavailable
from ._client import ClientOptions, with_client
from ._init import MEMBERS_ARGUMENT, check_directory_comes_first, show_directories
from ._output import ignoring_stderr_errors
from ._process import check_rocksdb


def _file_to_write(_: click.Context, __: click.Parameter, name: str) -> Path:
    """Check the name as typed, because ``Path`` drops a trailing slash. A callback for click."""
    if name == "-":
        raise click.UsageError("a backup cannot go to standard output; give the name of a file")
    if name.endswith(("/", "/.")):
        example = Path(name, "paxoskv.backup")
        raise click.UsageError(f"{name} names a directory; give a file, such as {example}")
    return Path(name)


@click.command()
@click.argument("file", type=click.Path(readable=False), callback=_file_to_write)
@click.option(
    "--from",
    "directories",
    type=click.Path(path_type=Path, readable=False),
    multiple=True,
    metavar="DIRECTORY",
    help="Read this stopped acceptor's directory instead of a running cluster. Repeatable.",
)
@partial(with_client, required=False)
def backup(file: Path, directories: tuple[Path, ...], client: ClientOptions) -> None:
    """Save the latest version of every key to FILE.

    Clients may keep writing, and a minority of the members may be down. If FILE exists, it must be
    an earlier backup of this cluster, and is replaced only by a complete one. `paxoskv restore`
    creates a new cluster from it.

    If the majority of the members is lost for good, stop the others and give each of their data
    directories with --from. They are only read.
    """
    if directories:
        _check_offline(file, directories)
        with _as_long_job(signal.SIGINT), writing(file) as writer:
            summary = back_up_directories(directories, writer)
    elif not client.cluster:
        raise click.UsageError("give --cluster (or set PAXOSKV_CLUSTER), or --from DIRECTORY")
    else:
        summary = _back_up_cluster(file, client)
    entries = "1 entry" if summary.entries == 1 else f"{summary.entries} entries"
    click.echo(f"{click.format_filename(file)}: {entries}. {_guarantee(summary)}")


def _back_up_cluster(file: Path, client: ClientOptions) -> Summary:
    try:
        with _as_long_job(), writing(file) as writer:  # trio handles SIGINT
            return client.call(lambda kv: back_up(kv._client, writer))
    except Unavailable as error:
        raise Unavailable(
            f"no backup was made: {error.reason}; if a majority is lost for good, stop the other "
            "members and use --from"
        ) from None


def _check_offline(file: Path, directories: tuple[Path, ...]) -> None:
    if click.get_current_context().get_parameter_source("cluster") is ParameterSource.COMMANDLINE:
        raise click.UsageError("give either --cluster or --from, not both")
    for directory in directories:
        if file.resolve().is_relative_to(directory.resolve()):
            raise click.UsageError(f"{file} is inside {directory}, which must stay untouched")
    check_rocksdb()


@click.command("restore")
@click.argument("file", type=click.Path(path_type=Path, readable=False))
@click.argument("directory", type=click.Path(path_type=Path))
@MEMBERS_ARGUMENT
def restore_(file: Path, directory: Path, addresses: tuple[Address, ...]) -> None:
    """Create a new cluster from the backup in FILE.

    Like `init`, it creates DIRECTORY/1, DIRECTORY/2, and so on, one for each HOST:PORT: all of them
    or none. Values, versions, deletions and TTLs come back. Fencing tokens continue above all
    earlier ones, provided that this machine's clock is right.
    """
    check_directory_comes_first(directory)
    check_rocksdb()
    with _as_long_job(signal.SIGINT), reading(file) as reader:
        try:
            restored = restore(reader, directory, addresses)
        except ValueError as error:
            raise click.UsageError(str(error)) from None
    with ignoring_stderr_errors():
        click.echo(
            f"Restored the backup of {as_text(reader.header.created)}. "
            f"{_guarantee(restored.summary)}\n"
            "Each key has its version again, without the older ones, and every TTL starts over.\n"
            f"Fencing tokens now start at {restored.token_base}, from this machine's clock "
            f"({as_text(restored.token_base)}). They are above all earlier tokens if that time is "
            "right, and was right at any earlier restore.\n"
            "Before you serve this cluster, stop the old one for good, and wait for the longest "
            "TTL of its locks. Then restart the clients; upgrade any that run an earlier release.",
            err=True,
        )
    show_directories(restored.directories, addresses)


def _guarantee(summary: Summary) -> str:
    """Say what a backup is known to contain."""
    acknowledged = "every write that was acknowledged before the backup began, or a later version"
    keys = "1 key" if summary.uncertain == 1 else f"{summary.uncertain} keys"
    match summary.guarantee:
        case Guarantee.SNAPSHOT if not summary.uncertain:
            return f"It is a consistent snapshot, with {acknowledged}."
        case Guarantee.SNAPSHOT:
            return (
                f"It has {acknowledged}. It is a consistent snapshot except for {keys} that "
                "clients kept writing, which may be slightly older."
            )
        case Guarantee.ACKNOWLEDGED:
            return f"It has {acknowledged}. It is not a snapshot: keys are from different moments."
        case Guarantee.SURVIVORS:
            return (
                "It has the latest version of each key that the surviving directories had. It is "
                "not a snapshot: acknowledged writes that reached only other members are missing, "
                f"and writes that were reported as failed may appear ({keys} with votes alone)."
            )


class _Signalled(BaseException):
    """A terminating signal was received."""


@contextmanager
def _as_long_job(*numbers: signal.Signals) -> Iterator[None]:
    """Show progress in this block, and let it remove its temporary files if a signal ends it.

    These signals, SIGTERM and SIGHUP raise an exception, and have their usual effect afterwards.
    """
    received: list[int] = []

    def interrupt(number: int, _: object) -> None:
        received.append(number)
        if len(received) == 1:  # a second one must not interrupt the clean-up
            raise _Signalled

    def check_interrupted(_: logging.LogRecord) -> bool:
        if received:  # cbor2 discards what a signal handler raises
            raise _Signalled
        return True

    logger, handler = logging.getLogger("paxoskv.backup"), logging.StreamHandler()
    handler.addFilter(check_interrupted)
    logger.addHandler(handler)
    logger.setLevel(logging.INFO)
    handlers = {}
    try:
        for number in (*numbers, signal.SIGTERM, signal.SIGHUP):
            if current_thread() is main_thread() and signal.getsignal(number) != signal.SIG_IGN:
                handlers[number] = signal.signal(number, interrupt)
        yield
    finally:
        logger.removeHandler(handler)
        for number, before in handlers.items():
            signal.signal(number, before)
        for arrived in received:
            signal.raise_signal(arrived)
