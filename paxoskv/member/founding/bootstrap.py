"""``paxoskv bootstrap``: coordinates steps 1 to 3 of :mod:`paxoskv.member.founding`.

The members store the progress, and the coordinator stores nothing. So any later run can finish the
work of one that was interrupted.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from random import Random
from typing import IO, Final, NamedTuple, TypeAlias

import trio

from paxoskv._base.identity import Address, Epoch, Member, new_id
from paxoskv._base.progress import ProgressTimer
from paxoskv._base.tasks import map_concurrently
from paxoskv._primitives.advice import CHECK_RESCUE
from paxoskv.client.admin import current_epoch
from paxoskv.client.client import open_client
from paxoskv.client.links.remote import Remote
from paxoskv.errors import PaxosKVError, ProtocolError, Unavailable, WrongCluster
from paxoskv.member.backup.file import BackupError, BackupReader, BackupSummary, Header
from paxoskv.net.tls import ClientHandshake
from paxoskv.wire.founding import (
    MAX_UPLOAD_BYTES,
    Founding,
    FoundingRequest,
    Inquire,
    Launch,
    Offer,
    Standing,
    Upload,
)
from paxoskv.wire.greeting import Greeting

logger: Final = logging.getLogger("paxoskv.founding.bootstrap")

LAUNCH_TIME: Final = 30.0
"""How many seconds members may take to open their new directories, on top of the timeout."""

_RETRY_INTERVAL: Final = 0.2  # seconds between two questions to a member that is silent or busy

_Answer: TypeAlias = Standing | Greeting | OSError | ProtocolError


class BootstrapError(PaxosKVError):
    """The cluster cannot be founded; the message says what to do."""


class Backup(NamedTuple):
    """A backup that was read to its end, and is intact.

    Attributes:
        file: the open file.
        checksum, size: its SHA-256, and its size in bytes.
        header, summary: what the file says of itself.
    """

    file: IO[bytes]
    checksum: bytes
    size: int
    header: Header
    summary: BackupSummary

    @classmethod
    def check(cls, file: IO[bytes], name: str) -> Backup:
        """Verify a seekable file. The errors are those of :class:`.BackupReader`."""
        reader = BackupReader(file, name)
        summary, size = reader.verify(), file.tell()
        return cls(file, reader.checksum(), size, reader.header, summary)


class ServingCluster(NamedTuple):
    """A cluster of which a quorum serves.

    Attributes:
        cluster, epoch, token_base: its id, its members, and the base of its fencing tokens.
        is_new: whether this run has taken part in founding it.
    """

    cluster: bytes
    epoch: Epoch
    token_base: int
    is_new: bool


class Bootstrap:
    """One run of ``paxoskv bootstrap``.

    Args:
        addresses: the addresses of all members.
        token_base: returns the token base for a new cluster.
        backup: what the cluster starts with; None: nothing.
        timeout: how many seconds a member may be silent.
        rng: the source of jitter.
        encrypt: starts TLS on each connection; None: no TLS.
    """

    def __init__(
        self,
        addresses: Sequence[Address],
        token_base: Callable[[], int],
        backup: Backup | None,
        timeout: float,
        rng: Random,
        encrypt: ClientHandshake | None = None,
    ) -> None:
        self._addresses = tuple(addresses)
        self._token_base = token_base
        self._backup = backup
        self._checksum, self._size = (backup.checksum, backup.size) if backup else (b"", 0)
        self._timeout = timeout
        self._rng = rng
        self._encrypt = encrypt
        # Sorted, because all runs must offer their records in the same order.
        self._remotes = [Remote(address, encrypt) for address in sorted(addresses)]

    async def run(self) -> ServingCluster:
        """Found the cluster, or finish its founding, or find that it exists.

        Raises:
            Unavailable: members are silent.
            BootstrapError: the members' answers rule out a founding.
            ProtocolError, WrongCluster: TLS has failed, or an address leads to another server.
            Exception: any error of ``token_base``.
        """
        with ExitStack() as connections:
            for remote in self._remotes:
                connections.enter_context(remote)
            answers = await self._survey()
            if any(isinstance(each, Greeting) for each in answers.values()):
                return await self._find_existing(answers)
            record = await self._found(_all_blank(answers))
        serving = await self._await_quorum(self._timeout + LAUNCH_TIME)
        if self._backup and serving.cluster != record.cluster:
            raise _exists(serving.cluster)
        return serving._replace(is_new=serving.cluster == record.cluster)

    async def _found(self, standings: Mapping[Address, Standing]) -> Founding:
        """Perform steps 2 and 3, and return the record. Another run may do the same meanwhile."""
        self._check_settings(standings)
        record = self._choose_record(standings)
        with suppress(_Launched):
            first, *others = self._remotes
            standing = await self._ask(first, Offer(record))
            if standing.record is not None and standing.record != record:
                record = self._choose_record({**standings, first.address: standing})
            for remote in first, *others:
                self._check_stored(await self._ask(remote, Offer(record)), record)
            await map_concurrently(lambda remote: self._prepare(remote, record), self._remotes)
            await map_concurrently(lambda remote: self._launch(remote, record), self._remotes)
        return record

    # --- Step 1: who is there ----------------------------------------------------------

    async def _survey(self) -> dict[Address, _Answer]:
        """Ask all members what they are. Once a cluster is found, stop retrying silent ones."""
        has_greeted = False

        async def inquire(remote: Remote) -> _Answer:
            nonlocal has_greeted
            answer = await self._try(remote, Inquire(), lambda: has_greeted)
            has_greeted = has_greeted or isinstance(answer, Greeting)
            return answer

        answers = await map_concurrently(inquire, self._remotes)
        return {remote.address: each for remote, each in zip(self._remotes, answers, strict=True)}

    async def _find_existing(self, answers: Mapping[Address, _Answer]) -> ServingCluster:
        """Return the cluster that is there already, provided that a quorum of it serves."""
        clusters = {each.cluster for each in answers.values() if isinstance(each, Greeting)}
        blank = {at: each for at, each in answers.items() if isinstance(each, Standing)}
        # Members that an interrupted run did not launch. They are about to launch themselves.
        late = [each.record for each in blank.values() if each.record]
        late = [record for record in late if record.cluster in clusters]
        if self._backup and not any(record.checksum == self._checksum for record in late):
            raise _exists(min(clusters))
        try:
            serving = await self._await_quorum(self._timeout + (LAUNCH_TIME if late else 0))
        except (Unavailable, WrongCluster) as error:
            _check_all_answer(answers, "a cluster exists, but no quorum serves")
            members = {
                member
                for each in answers.values()
                if isinstance(each, Greeting)
                for member in each.epoch.all_members.values()
            }
            if not (lost := [at for at in blank if at in members and not blank[at].record]):
                raise
            raise BootstrapError(
                f"cluster {min(clusters).hex()} exists, but no quorum serves ({error}). The "
                f"volumes of {_names(lost)} are empty. If their data is lost for good, stop the "
                "other members, save their data with `paxoskv backup FILE --from DIRECTORY`, empty "
                "all volumes by moving their contents aside, and run "
                f"`paxoskv bootstrap --from FILE`. {CHECK_RESCUE}"
            ) from None
        return serving._replace(is_new=bool(late))

    async def _await_quorum(self, timeout: float) -> ServingCluster:
        async with open_client(
            self._addresses, timeout, self._rng, encrypt=self._encrypt
        ) as client:
            epoch = await current_epoch(client)
            return ServingCluster(client.cluster.id, epoch, client.cluster.token_base, is_new=False)

    def _check_settings(self, standings: Mapping[Address, Standing]) -> None:
        """Raise :class:`BootstrapError` if a member would refuse every record of this run.

        This comes before any offer, because a member that has stored a record can store no other.
        """
        for address, standing in standings.items():
            if standing.address != address:
                raise BootstrapError(
                    f"nothing was changed: the member at {address} was started with --address "
                    f"{standing.address}; list each member under its own --address"
                )
            if sorted(standing.listed) != sorted(self._addresses):
                raise BootstrapError(
                    f"nothing was changed: the member at {address} was started with --cluster "
                    f"{_names(standing.listed)}, but this command with {_names(self._addresses)}; "
                    "give each of them the same list of all members"
                )
        if len({each.acceptor for each in standings.values()}) < len(standings):
            raise BootstrapError(
                "nothing was changed: two members have the same id, so one volume is a copy of "
                "another; empty all volumes, and start the members again"
            )

    # --- Step 2: one record for all ----------------------------------------------------

    def _choose_record(self, standings: Mapping[Address, Standing]) -> Founding:
        """Return the record that an earlier run has left on some members, or else a new one.

        Raises:
            BootstrapError: the earlier record is for other volumes, or for another backup.
        """
        members = tuple(Member(standings[at].acceptor, at) for at in self._addresses)
        stored = {at: each.record for at, each in standings.items() if each.record is not None}
        if not stored:
            return Founding(new_id(), members, self._token_base(), self._checksum, self._size)
        record, *others = {*stored.values()}
        advice = (
            f"stop the members at {_names([*stored])}, empty their volumes (they have never "
            "served), start them, and run this again"
        )
        if others or {*record.members} != {*members}:
            raise BootstrapError(
                f"an earlier bootstrap cannot be finished, because a volume has changed; {advice}"
            )
        if record.checksum != self._checksum:
            began = "without --from, and only a run without it"
            if record.checksum:
                began = (
                    f"from the backup with the SHA-256 {record.checksum.hex()}, and only that file"
                )
            raise BootstrapError(
                f"an earlier bootstrap began {began} can finish it. To give it up instead, {advice}"
            )
        return record

    def _check_stored(self, standing: Standing, record: Founding) -> None:
        if standing.problem:
            raise BootstrapError(
                f"the member at {standing.address} has failed: {standing.problem}; repair it, and "
                "run this again"
            )
        if standing.record != record:
            raise BootstrapError(
                f"the member at {standing.address} has changed during the bootstrap; run this "
                "again: it finishes the work, or says which volumes to empty"
            )

    async def _prepare(self, remote: Remote, record: Founding) -> None:
        """Send a member the backup, and wait until the member is prepared."""
        progress = ProgressTimer()
        standing = await self._ask(remote, Inquire())
        while True:
            self._check_stored(standing, record)
            if standing.is_prepared:
                return
            offset = standing.received
            if offset < record.size:
                doing = f"has received {100 * offset // record.size} % of the backup"
                upload = Upload(record.cluster, offset, self._piece(offset))
                standing = await self._ask(remote, upload)
            else:
                doing = "builds its data directory"
                await trio.sleep(_RETRY_INTERVAL)
                standing = await self._ask(remote, Inquire())
                if not (standing.is_prepared or standing.problem):  # it may have been restarted
                    standing = await self._ask(remote, Offer(record))
            if progress.should_report():
                logger.info("the member at %s %s", remote.address, doing)

    def _piece(self, offset: int) -> bytes:
        assert self._backup is not None
        self._backup.file.seek(offset)
        if piece := self._backup.file.read(min(MAX_UPLOAD_BYTES, self._size - offset)):
            return piece
        raise BackupError("the backup was truncated while it was sent")

    # --- Step 3: launch ----------------------------------------------------------------

    async def _launch(self, remote: Remote, record: Founding) -> None:
        """Tell a member to serve. One that misses this learns it from the others."""
        await self._try(remote, Launch(record.cluster))

    # --- Requests ----------------------------------------------------------------------

    async def _ask(self, remote: Remote, request: FoundingRequest) -> Standing:
        """Return a blank member's reply. Raise ``_Launched`` if the member serves already."""
        answer = await self._try(remote, request)
        if isinstance(answer, Greeting):
            raise _Launched
        _check_all_answer({remote.address: answer}, "the bootstrap is not finished; repeat it")
        assert isinstance(answer, Standing)
        return answer

    async def _try(
        self, remote: Remote, request: FoundingRequest, is_moot: Callable[[], bool] = lambda: False
    ) -> _Answer:
        """Repeat a request until it is answered, or until the timeout. Errors are returned."""
        failure = OSError(f"did not answer within {self._timeout:g} s")
        with trio.move_on_after(self._timeout):
            while True:
                try:
                    return await remote.ask(request)
                except ProtocolError as error:
                    return error
                except OSError as error:
                    failure = error
                await trio.sleep(_RETRY_INTERVAL)
                if is_moot():
                    break
        return failure


class _Launched(Exception):  # noqa: N818 - not an error
    """A member serves already, so another run has finished a founding."""


def _exists(cluster: bytes) -> BootstrapError:
    """Return the error for ``--from``. A cluster does not remember the backup that it came from."""
    return BootstrapError(
        f"cluster {cluster.hex()} exists already, and nothing was restored by this run. If an "
        "earlier `bootstrap --from` made that cluster, its restore is complete: check with "
        "`paxoskv status`. To discard the cluster and ALL ITS DATA in favour of the backup, stop "
        "all its members, empty their volumes, start them, and run this again"
    )


def _all_blank(answers: Mapping[Address, _Answer]) -> dict[Address, Standing]:
    _check_all_answer(
        answers, "nothing was changed, because every member must answer that its volume is empty"
    )
    standings = {at: each for at, each in answers.items() if isinstance(each, Standing)}
    for address, standing in standings.items():
        if standing.problem and standing.record is None:  # it cannot even store its id
            raise BootstrapError(f"nothing was changed: {address}: {standing.problem}")
    return standings


def _check_all_answer(answers: Mapping[Address, _Answer], consequence: str) -> None:
    """If any answer is an error, raise one whose message begins with ``consequence``."""
    failures = {at: each for at, each in answers.items() if isinstance(each, Exception)}
    if failures:
        is_silence = all(isinstance(each, OSError) for each in failures.values())
        reasons = "; ".join(f"{address}: {error}" for address, error in failures.items())
        raise (Unavailable if is_silence else ProtocolError)(f"{consequence}: {reasons}")


def _names(addresses: Sequence[Address]) -> str:
    return ",".join(map(str, addresses))
