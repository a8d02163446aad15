"""``paxoskv backup``, ``paxoskv inspect`` and ``paxoskv restore``."""

from __future__ import annotations

import logging
import signal
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from threading import current_thread, main_thread
from typing import IO, Final

import click
from click.core import ParameterSource

from paxoskv._base.gateway_keys import TOKENS
from paxoskv._base.identity import Address
from paxoskv._primitives.advice import CHECK_RESCUE
from paxoskv._system import SIGHUP, resource
from paxoskv.errors import Unavailable
from paxoskv.member.backup.contents import KeyKind, count_keys, is_ahead
from paxoskv.member.backup.file import (
    BackupError,
    BackupReader,
    BackupSummary,
    BackupWriter,
    Guarantee,
    open_file,
    reading,
)
from paxoskv.member.backup.online import back_up
from paxoskv.member.backup.restore import as_text, restore
from paxoskv.member.backup.saving import writing
from paxoskv.member.backup.streams import send, temporary_file
from paxoskv.member.backup.survivors import back_up_directories
from paxoskv.member.backup.table import TableError
from paxoskv.tools.transfer.holders import kind_of

from ._client import ClientOptions, with_client
from ._exits import EXIT_NOT_FOUND
from ._init import MEMBERS_ARGUMENT, check_directory_comes_first, show_directories
from ._output import count, discard_output, note, show_result, warn
from ._params import JSON_OPTION
from ._process import check_rocksdb
from ._restoring import describe_guarantee, open_backup, open_seekable, report_restore

_REPAIR: Final = "Repair the keys named above: see docs/troubleshooting.md#a-key-cannot-be-read"


def _file_to_write(_: click.Context, __: click.Parameter, name: str) -> Path | None:
    """Return None for standard output. This takes text, because ``Path`` drops a final slash."""
    if name == "-":
        if sys.stdout.isatty():
            raise click.UsageError(
                "a backup cannot go to standard output while that is a terminal; redirect it (with "
                "`docker compose`, add -T; with `docker` or `kubectl`, leave out -t)"
            )
        return None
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
    help="Read this stopped member's directory instead of a running cluster. Repeatable.",
)
@click.option("--force", is_flag=True, help="Also replace a backup that is not superseded.")
@click.option(
    "--skip-damaged",
    is_flag=True,
    help="With --from: save what is readable; exit with 6 if keys are lost.",
)
@partial(with_client, required=False)
def backup(
    file: Path | None,
    directories: tuple[Path, ...],
    force: bool,
    skip_damaged: bool,
    client: ClientOptions,
) -> None:
    """Save the latest version of every key to FILE.

    Clients may keep writing, and a minority of the members may be down. To restore the backup, use
    `paxoskv bootstrap --from`. If the members disagree on a key, all other keys go to
    FILE.incomplete-N, and the exit code is 6.

    An existing FILE is replaced only if the new backup supersedes it: see `paxoskv inspect --help`.
    Otherwise the new one goes to FILE.new-N, and the exit code is 6.

    FILE may be -, for standard output, unless that is a terminal. Nothing is written there until
    the backup is complete, so TMPDIR needs room for it.

    If the majority of the members is lost for good, stop the others and give each of their data
    directories with --from. They are only read, so they may be read-only. Unless they are an intact
    majority, the backup may lack writes or hold half of a transaction: it is written, but the exit
    code is 6. Unless one is known to have had all keys, it is also marked as incomplete.
    """
    check_one_source(client, "DIRECTORY", has_from=bool(directories))
    if directories:
        check_rocksdb()
        # RocksDB opens all uncompacted tables at once, and each start of a damaged member adds one.
        _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        with suppress(ValueError, OSError):  # a system may allow less than its hard limit says
            resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    elif skip_damaged:
        raise click.UsageError("--skip-damaged needs --from")
    save = partial(_back_up, directories, client, skip_damaged=skip_damaged)
    # trio handles SIGINT during an online backup.
    job = as_long_job(signal.SIGINT) if directories else as_long_job()
    if file is None:
        with temporary_file() as copy:
            with job:
                summary = save(writer := BackupWriter(copy))
            if summary.lacks_keys and not directories:  # a pipeline would store it under its name
                raise BackupError(f"no backup was made; give a file to save the rest. {_REPAIR}")
            _send_to_stdout(copy)
            copy.seek(0)
            _report("standard output", summary, BackupReader(copy, "the temporary file"), note)
    else:
        _check_outside(file, directories)
        with job, writing(file, partial(_why_not_replaced, force=force)) as writer:
            summary = save(writer)
        with reading(writer.path) as reader:
            _report(click.format_filename(writer.path), summary, reader, click.echo)
    if writer.why_kept:
        raise BackupError(
            f"{file} was kept: {writer.why_kept}. The new backup is {writer.path}. If the old one "
            "is no longer needed, delete it, or give --force"
        )
    if summary.lacks_keys and not directories:
        raise BackupError(f"{writer.path} is incomplete, and has replaced no backup. {_REPAIR}")
    if summary.lacks_keys:
        where = writer.path if file else "standard output"
        raise BackupError(
            "the rescue lacks what no directory can read, and has replaced no backup; the rest "
            f"was written to {where}. Keep the directories, and look for the missing keys in an "
            "earlier backup"
        )
    if writer.may_lack_writes:
        raise BackupError(
            "the rescue was written, but may lack writes or hold half of a transaction, because "
            "these directories are no intact majority. If you have further ones, give them too. "
            "Otherwise restore it, and check the keys that were written last"
        )


def _send_to_stdout(file: IO[bytes]) -> None:
    try:
        send(file, sys.stdout.buffer, "standard output")
    except BackupError:
        discard_output(sys.stdout)
        raise


def _report(
    name: str, summary: BackupSummary, reader: BackupReader, show: Callable[[str], None]
) -> None:
    """Count the keys of a new backup, and show what it contains."""
    entries = "1 entry" if summary.entries == 1 else f"{summary.entries} entries"
    report = f"{name}: {entries}. {describe_guarantee(summary)}"
    try:
        with as_long_job(signal.SIGINT):
            keys = count_keys(reader, kind_of)
    except TableError as error:
        show(report)
        state = "written" if summary.lacks_keys else "complete"
        warn(f"the backup is {state}, but its keys were not counted: {error}")
        return
    show(f"{report} {_key_counts(_live(keys), keys[None])}")


def _live(keys: Counter[KeyKind | None]) -> int:
    return keys[KeyKind.DATA] + keys[KeyKind.TRANSIENT]


def check_one_source(client: ClientOptions, what: str, *, has_from: bool) -> None:
    """Check that a command has either a cluster or --from. ``what`` is the metavar of --from."""
    source = click.get_current_context().get_parameter_source("cluster")
    if has_from and source is ParameterSource.COMMANDLINE:
        raise click.UsageError("give either --cluster or --from, not both")
    if not has_from and not client.cluster:
        raise click.UsageError(f"give --cluster (or set PAXOSKV_CLUSTER), or --from {what}")


def _back_up(
    directories: tuple[Path, ...],
    client: ClientOptions,
    writer: BackupWriter,
    *,
    skip_damaged: bool,
) -> BackupSummary:
    if directories:
        return back_up_directories(directories, writer, skip_damaged=skip_damaged)
    try:
        return client.operate(lambda each: back_up(each, writer))
    except Unavailable as error:
        raise Unavailable(
            f"no backup was made: {error.reason}; if a majority is lost for good, stop the other "
            f"members and use --from. {CHECK_RESCUE}"
        ) from None


def _check_outside(file: Path, directories: tuple[Path, ...]) -> None:
    for directory in directories:
        if file.resolve().is_relative_to(directory.resolve()):
            raise click.UsageError(f"{file} is inside {directory}, which must stay untouched")


def _why_not_replaced(old: Path, new: Path, *, force: bool) -> str | None:
    with open_file(new) as file:
        return None if force else _why_still_needed(old, file, "the new backup")


@click.command()
@click.argument("file", type=click.Path(path_type=Path, readable=False), metavar="BACKUP")
@click.option(
    "--supersedes",
    "old",
    type=click.Path(path_type=Path, readable=False),
    metavar="OLD",
    help="Only tell whether the backup OLD may be deleted: exit with 0 if so, else with 1.",
)
@JSON_OPTION
def inspect(file: Path, old: Path | None, as_json: bool) -> None:
    """Verify a backup, and print what it contains.

    Prints the id of the cluster, when the backup began, which writes it is sure to contain, and its
    numbers of live and deleted keys. Nothing is restored. BACKUP may be -, for standard input.
    Exits with 6 if the file is truncated or damaged.

    BACKUP supersedes OLD if it is a later and complete backup of the same cluster, with at least
    half as many live keys. Locks, other keys that expire, and the gateway's tokens do not count.
    One that was made with --from supersedes only another such backup, whose versions it all has.
    """
    if old == Path("-") and not old.exists():
        raise click.UsageError("--supersedes cannot read standard input; give the file of OLD")
    if old is not None:
        with as_long_job(signal.SIGINT), open_seekable(file) as (new, name):
            reason = _why_still_needed(old, new, name)
        if reason:
            note(f"keep {click.format_filename(old)}: {reason}")
            raise click.exceptions.Exit(EXIT_NOT_FOUND)
        return
    with as_long_job(signal.SIGINT), open_backup(file) as reader:
        keys, summary = count_keys(reader, kind_of), reader.verify()
    cluster, created = reader.header.cluster.hex(), reader.header.created
    fields = {
        "cluster": cluster,
        "time": datetime.fromtimestamp(created // 10**6, UTC).isoformat(),
        "guarantee": summary.guarantee,
        "live": _live(keys),
        "deleted": keys[None],
        "uncertain": summary.uncertain,
        **({"lacks_keys": True} if summary.lacks_keys else {}),
    }
    text = (
        f"{click.format_filename(file)} is an intact backup of cluster {cluster}, from "
        f"{as_text(created)}.\n{describe_guarantee(summary)}\n"
        f"{_key_counts(_live(keys), keys[None])}"
    )
    show_result(fields, text, as_json)


def _why_still_needed(old: Path, file: IO[bytes], name: str) -> str | None:
    """Return why an old backup must not be deleted in favour of a new one, or None if it may be.

    Args:
        file, name: the new backup, which must be seekable, and its name in messages.
    """
    new = BackupReader(file, name)
    with reading(old) as reader:
        if reader.header.cluster != new.header.cluster:
            return "it is a backup of another cluster"
        if reader.header.created >= new.header.created:
            return "it is not older"
        before, after = count_keys(reader, kind_of), count_keys(new, kind_of)
    if new.verify().lacks_keys:
        return "the newer backup lacks keys"
    if before[KeyKind.DATA] > 2 * after[KeyKind.DATA]:
        lasting = count(before[KeyKind.DATA], "key")
        return f"it has {lasting} without expiry, and the newer backup has {after[KeyKind.DATA]}"
    if _live(before) and not _live(after):
        return "the newer backup has no live key"
    if new.verify().guarantee is Guarantee.SURVIVORS:  # its time does not tell the age of its keys
        if reader.verify().guarantee is not Guarantee.SURVIVORS:
            return "it is an online backup, which may have writes that the directories lack"
        file.seek(0)
        with reading(old) as again:
            if is_ahead(again, BackupReader(file, name)):
                return "it has versions that the newer backup lacks"
    return None


@click.command("restore")
@click.argument("file", type=click.Path(path_type=Path, readable=False))
@click.argument("directory", type=click.Path(path_type=Path))
@MEMBERS_ARGUMENT
def restore_(file: Path, directory: Path, addresses: tuple[Address, ...]) -> None:
    """Create the data directories of a cluster from a backup.

    Like `init`, it creates DIRECTORY/1, DIRECTORY/2, and so on, one for each HOST:PORT: all of them
    or none. Values, versions, deletions and TTLs come back. Fencing tokens continue above all
    earlier ones, provided that this machine's clock is right. FILE may be -, for standard input.

    First stop the old cluster for good, and wait for the longest TTL of its locks.

    If this is killed, delete the `.NAME.init-*` that it leaves beside or in DIRECTORY.
    """
    check_directory_comes_first(directory)
    check_rocksdb()
    with as_long_job(signal.SIGINT), open_backup(file) as reader:
        try:
            restored = restore(reader, directory, addresses, TOKENS)
        except ValueError as error:
            raise click.UsageError(str(error)) from None
    counts = _key_counts(restored.live, restored.deleted)
    report_restore(
        f"Restored the backup of {as_text(reader.header.created)}. {counts}",
        restored.summary,
        restored.token_base,
        has_tokens=restored.with_prefix > 0,
    )
    show_directories(restored.directories, addresses)


def _key_counts(live: int, deleted: int) -> str:
    return f"It has {count(live, 'live key')} and {count(deleted, 'deleted key')}."


class _Signalled(BaseException):
    """A terminating signal was received."""


@contextmanager
def as_long_job(*numbers: signal.Signals) -> Iterator[None]:
    """Show progress in this block, and let it remove its temporary files if a signal ends it.

    By default, a signal ends the process without running any ``finally`` clause. In this block,
    SIGTERM, SIGHUP and the signals in ``numbers`` raise an exception instead. After the block, they
    are raised again, and have their usual effect.
    """
    received: list[int] = []

    def interrupt(number: int, _: object) -> None:
        received.append(number)
        if len(received) == 1:  # a second one must not interrupt the clean-up
            raise _Signalled

    def check_interrupted(_: logging.LogRecord) -> bool:
        if received:  # cbor2 may have discarded the handler's exception, so raise it again
            raise _Signalled
        return True

    logger, handler = logging.getLogger("paxoskv.backup"), logging.StreamHandler()
    handler.addFilter(check_interrupted)
    logger.addHandler(handler)
    logger.setLevel(logging.INFO)
    handlers = {}
    try:
        for number in (*numbers, signal.SIGTERM, SIGHUP):
            if current_thread() is main_thread() and signal.getsignal(number) != signal.SIG_IGN:
                handlers[number] = signal.signal(number, interrupt)
        yield
    finally:
        logger.removeHandler(handler)
        for number, before in handlers.items():
            signal.signal(number, before)
        for arrived in received:
            signal.raise_signal(arrived)
