"""Output formats: human-readable in a terminal, otherwise one JSON object per line."""

from __future__ import annotations

import json
import logging
import os
import re
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import asdict
from typing import Any, Final, NamedTuple, TextIO

import click

from paxoskv._base.identity import Epoch
from paxoskv._system import WINDOWS
from paxoskv.entry import Entry
from paxoskv.net.certificates import describe_end, due_in_chain
from paxoskv.status import ClusterReport, MemberReport
from paxoskv.tools.jsonvalues import jsonable
from paxoskv.wire.messages import Trusted

from ._log import ServerLog

_CHANGING: Final = "the members are changing; if `paxoskv members` was interrupted, run it again"

_CONTROL: Final = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")  # all but tab and newline


def show_entry(entry: Entry, as_json: bool) -> None:
    """Print an entry on standard output."""
    if as_json or not sys.stdout.isatty():
        fields = {"key": entry.key, "ver": entry.ver, "val": jsonable(entry.val, exact=True)}
        if entry.deleted:
            fields["deleted"] = True
        if entry.ttl is not None:
            fields["ttl"] = entry.ttl
        click.echo(_dump(fields))
    else:
        key = click.style(_dump(entry.key) if _needs_quotes(entry.key) else entry.key, bold=True)
        shown = "is deleted" if entry.deleted else f"= {_dump(jsonable(entry.val, exact=True))}"
        if entry.ttl is not None:
            shown += f", with a ttl of {entry.ttl:g} s"
        click.echo(f"{key} version {entry.ver} {shown}")


def show_keys(keys: Iterable[str], as_json: bool) -> None:
    """Print one key per line. One that could be misread is printed as a JSON string."""

    def line(key: str) -> str:
        if as_json:
            return _dump({"key": key})
        return _dump(key) if _needs_quotes(key) or key.startswith('"') else key

    click.echo("\n".join(map(line, keys)))


def show_deleted(prefix: str, deleted: int, as_json: bool, *, dry_run: bool) -> None:
    """Print how many keys with a prefix were deleted."""
    text = f"deleted {count(deleted, 'key')} with the prefix {_dump(prefix)}"
    show_result({"prefix": prefix, "deleted": deleted}, text, as_json, dry_run=dry_run)


def show_result(fields: dict[str, Any], text: str, as_json: bool, *, dry_run: bool = False) -> None:
    """Print the result of a command: the text in a terminal, and otherwise the fields."""
    if as_json or not sys.stdout.isatty():
        click.echo(_dump({**fields, "dry_run": True} if dry_run else fields))
    else:
        click.echo(f"without --dry-run, this would have {text}" if dry_run else text)


def show_raw(value: Any) -> None:
    """Print text or bytes verbatim, and anything else as JSON, without a trailing newline."""
    if not isinstance(value, str | bytes):
        value = json.dumps(jsonable(value, exact=True), ensure_ascii=False)
    click.echo(value.encode() if isinstance(value, str) else value, nl=False)


def show_nothing(key: str, ver: int | None) -> None:
    """Report on standard error that there is nothing to print."""
    what = "value" if ver is None else f"version {ver}"
    note(f"{_dump(key)} has no {what}")


def show_status(report: ClusterReport, as_json: bool) -> None:
    """Print the state of each acceptor, one per line."""
    status, members, unused = report
    cas = {each.status.address: each.cas for each in members if each.cas is not None}
    different = [*_different_cas(cas)]
    for option, fingerprint, name, having in different:
        lacking = [address for address in cas if address not in having]
        warn(
            f"the members trust different CAs: {name!r} (SHA-256 fingerprint "
            f"{fingerprint[:6].hex(':').upper()}...) is in the {option} of "
            f"{', '.join(having)}, but not of {', '.join(lacking)}. Give all members the "
            "same file: until then, that CA's certificates work with only some of them"
        )
    if status.changing:
        warn(_CHANGING)
    for address, why in unused:
        warn(f"{address} leads to no member: {why}")
    for member in members:
        _warn_of_problems(member)
    if as_json or not sys.stdout.isatty():
        for each, joining, *_ in members:
            fields = asdict(each)
            del fields["disk_problem"], fields["is_filled"], fields["is_ready"]
            for name in "why_unready", "unreachable", "frozen":
                if not fields[name]:
                    del fields[name]
            if each.problem:  # its other fields are unknown
                fields = {name: value or None for name, value in fields.items()}
            if status.purged:
                fields["purged"] = status.purged
            fields["ready"] = not each.problem and each.is_ready
            if joining:
                fields["joining"] = joining._asdict()
            if different and each.address in cas:
                fields["different_cas"] = [ca.as_seen_by(each.address) for ca in different]
            click.echo(_dump({"up": not each.problem, **fields}))
        return
    width = max(len(each.address) for each in status.acceptors)
    for each, joining, *_ in members:
        address = click.style(f"{each.address:{width}}", bold=True)
        if each.problem and joining:
            click.echo(f"{address}  {click.style('joining', fg='yellow')}  {each.problem}")
        elif each.problem:
            click.echo(f"{address}  {click.style('down', fg='red')}  {each.problem}")
        else:
            where = f"{each.size / 1e6:.1f} MB" if each.size else "in memory"
            readiness = {True: "  ready", False: f"  not ready: {each.why_unready}", None: ""}
            click.echo(
                f"{address}  {click.style('up', fg='green')}    {each.round_trip * 1e3:.1f} ms  "
                f"{count(each.keys, 'key')}  {where}  paxoskv {each.release}  id {each.acceptor}"
                f"{readiness[each.is_ready]}"
            )
    if status.purged:
        click.echo(f"purging is enabled for {', '.join(map(repr, status.purged))}")
    if status.cluster:
        note(f"cluster {status.cluster}")
    if not status.available:
        answering = sum(not each.problem for each in status.acceptors)
        n, quorum = len(status.acceptors), status.quorum
        counted = f"{answering} of {n} acceptors answered, and {quorum} are needed"
        note(counted if answering else "no acceptor answered")


def _warn_of_problems(member: MemberReport) -> None:
    status, address = member.status, member.status.address
    if status.unreachable:
        warn(f"{address} cannot reach {', '.join(status.unreachable)}; its log says why")
    if status.disk_problem:
        warn(f"{address} may soon refuse requests: {status.disk_problem}")
    if not status.is_filled:
        warn(f"{address} is not ready: it is new, and still copies the keys")
    if status.frozen:
        start, end = status.frozen
        warn(
            f"{address} keeps the keys from {start!r} to {end!r} frozen for an "
            "interrupted purge, so their clients wait; run `paxoskv purge` again to thaw them"
        )
    if member.cannot_serve:  # it runs, so starting it would not help
        warn(f"the disk of {address} is full or failing: {status.problem}")
    for each in due_in_chain(member.chain):
        warn(
            f"the certificate {each.name!r} of {address} {describe_end(each)}, after which nobody "
            "can connect to that member; renew it"
        )


class _DifferentCa(NamedTuple):
    """A CA that only the members at the addresses ``having`` have in an option."""

    option: str
    fingerprint: bytes
    name: str
    having: list[str]

    def as_seen_by(self, address: str) -> dict[str, object]:
        fields = {"option": self.option, "name": self.name, "fingerprint": self.fingerprint.hex()}
        return {**fields, "trusted": address in self.having}


def _different_cas(members: Mapping[str, Trusted]) -> Iterator[_DifferentCa]:
    for option, files in (
        ("--ca", {address: {*each.cas} for address, each in members.items()}),
        ("--client-ca", {address: {*each.client_cas} for address, each in members.items()}),
    ):
        for ca in sorted({ca for file in files.values() for ca in file}):
            having = [address for address in files if ca in files[address]]
            if len(having) < len(files):
                yield _DifferentCa(option, *ca, having)


def show_members(epoch: Epoch, as_json: bool) -> None:
    """Print the members of an epoch, one per line."""
    old, new = dict(epoch.members), dict(epoch.coming or epoch.members)
    width = max(len(str(address)) for address in epoch.all_members.values())
    for id_, address in epoch.all_members.items():
        state = "joining" if id_ not in old else "leaving" if id_ not in new else "member"
        if as_json or not sys.stdout.isatty():
            click.echo(_dump({"address": str(address), "acceptor": id_.hex(), "state": state}))
        else:
            click.echo(
                f"{click.style(f'{address!s:{width}}', bold=True)}  {state:7}  id {id_.hex()}"
            )
    if epoch.coming:
        warn(_CHANGING)


def count(number: int, what: str) -> str:
    """Return "1 key", or "2 keys"."""
    return f"{number} {what}" if number == 1 else f"{number} {what}s"


def _dump(item: Any) -> str:
    """Return an item as one line of JSON, escaped to ASCII unless standard output can show it."""
    text = json.dumps(item, ensure_ascii=False, separators=(",", ":"))
    is_utf8 = sys.stdout.encoding.lower().replace("-", "") == "utf8"
    # In a pipe or a redirection, Windows PowerShell garbles all but ASCII.
    if is_utf8 and text.isprintable() and (not WINDOWS or sys.stdout.isatty()):
        return text
    return json.dumps(item, separators=(",", ":"))


def _needs_quotes(key: str) -> bool:
    """Return whether a key is ambiguous, has control characters, or cannot be encoded."""
    try:
        key.encode(sys.stdout.encoding)
    except UnicodeEncodeError:
        return True
    return not key.isprintable() or key != key.strip()


def note(text: str, level: int | None = None) -> None:
    """Print a line on standard error, if that can be written.

    Control characters are escaped: a carriage return in a path would overwrite the message.

    Args:
        level: its level in the log of a server; None: it appears at every level.
    """
    text = _CONTROL.sub(lambda found: repr(found[0])[1:-1], text)
    if isinstance(sys.stderr, ServerLog):
        sys.stderr.print(text, level)
        return
    try:
        click.echo(text, err=True)
    except OSError:  # ignored, so that the exit code is preserved
        discard_output(sys.stderr)


def warn(what: str) -> None:
    """Print a warning on standard error. It does not affect the exit code."""
    note(f"paxoskv: warning: {what}", logging.WARNING)


def discard_output(output: TextIO) -> None:
    """Redirect a failed stream to /dev/null, so that the flush at exit does not fail again."""
    with suppress(OSError):  # out of file descriptors: the flush may fail after all
        os.dup2(os.open(os.devnull, os.O_WRONLY), output.fileno())
