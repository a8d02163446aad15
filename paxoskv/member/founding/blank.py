"""A blank member: it answers ``bootstrap`` and looks for a cluster, until it belongs to one."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from random import Random
from typing import Final, NoReturn

import trio

from paxoskv._base.identity import Address, Identity, Member, new_id
from paxoskv._base.tasks import map_concurrently, unwrapped
from paxoskv._primitives.advice import CHECK_RESCUE, WHEN_READY
from paxoskv.client.admin import current_epoch
from paxoskv.client.client import open_client
from paxoskv.client.links.remote import Remote
from paxoskv.errors import DirectoryError, PaxosKVError, ProtocolError, Unavailable
from paxoskv.limits import (
    DEFAULT_TIMEOUT,
    GREETING_TIMEOUT,
    KIB,
    MAX_GREETING_BYTES,
    STALLED_FRAME_TIMEOUT,
    WARNING_INTERVAL,
)
from paxoskv.net.accepting import accept_forever
from paxoskv.net.stream import Stream
from paxoskv.net.tls import ClientHandshake, ServerHandshake, begins_tls
from paxoskv.wire.founding import (
    BLANK_NOTICE,
    MAX_UPLOAD_BYTES,
    Founding,
    FoundingRequest,
    Launch,
    Offer,
    Standing,
    Upload,
    decode_request,
    encode_standing,
)
from paxoskv.wire.frames import FrameBuffer, encode_farewell, frame
from paxoskv.wire.greeting import Greeting, decode_hello

from .volume import Volume, VolumeNotEmptyError

logger: Final = logging.getLogger("paxoskv.founding.blank")

LOOK_INTERVAL: Final = 1.0
"""The most seconds between two attempts to find a cluster."""

HELLO_TIMEOUT: Final = 0.5
"""Seconds to wait for a hello before a connection is closed. Ordinary clients send none to a blank
member. ``bootstrap`` sends its hello without waiting, so this need not cover a round trip."""

MAX_BLANK_CONNECTIONS: Final = 256
"""The most connections. To admit another, the oldest is closed, sparing those of ``bootstrap``."""

_NOT_EMPTY: Final = (
    "files have appeared in its directory, and may be incomplete; restart this member once they "
    "have all been copied, or take them out again"
)

_ABANDONED: Final = 10.0  # seconds without a request, after which a founding seems interrupted


class BlankServer:
    """Runs a blank member: one whose volume does not hold a data directory yet.

    Args:
        volume: its volume.
        address: the address that it advertises.
        listed: the addresses of all members.
        rng: the source of jitter.
        encrypt, accept: start TLS on outgoing and incoming connections; None: no TLS.
        has_other_files: returns whether files have appeared in the volume. They may be a member's
            directory that is still being copied, so the member then takes part in nothing.
    """

    def __init__(
        self,
        volume: Volume,
        address: Address,
        listed: Sequence[Address],
        rng: Random,
        encrypt: ClientHandshake | None = None,
        accept: ServerHandshake | None = None,
        *,
        has_other_files: Callable[[], bool] = lambda: False,
    ) -> None:
        self._has_other_files = has_other_files
        self._volume = volume
        self._address = address
        self._listed = tuple(listed)
        self._remotes = [Remote(each, encrypt) for each in listed]
        self._rng = rng
        self._encrypt = encrypt
        self._accept = accept
        self._running = trio.CancelScope()  # cancelled once the volume is a data directory
        self._must_prepare = trio.Event()
        self._problem = ""  # why the data directory could not be built
        self._connections: dict[trio.CancelScope, bool] = {}  # true for those from `bootstrap`
        self._last_request = -math.inf  # when `bootstrap` last asked
        self._logged: dict[str, float] = {}  # when each kind of message was last logged

    def waits_for(self) -> str:
        """Return why the member is not ready. ``/readyz`` shows this, so it quotes no peer."""
        if self._has_other_files():
            return _NOT_EMPTY
        if self._volume.record is None:
            return "its volume is empty; it waits for a quorum to join, or for `paxoskv bootstrap`"
        return "its cluster is being founded; it waits for `paxoskv bootstrap` to finish"

    async def run(self, listeners: Sequence[trio.SocketListener]) -> None:
        """Return once the volume is a data directory. The listeners stay open, for the acceptor.

        Raises:
            DirectoryError: the disk has failed.
        """
        with unwrapped(), self._running:
            async with trio.open_nursery() as nursery:
                for listener in listeners:
                    nursery.start_soon(self._listen, listener, nursery)
                nursery.start_soon(self._prepare_when_asked)
                while True:
                    if self._has_other_files():
                        self._log("not empty", _NOT_EMPTY)
                    else:
                        with suppress(VolumeNotEmptyError):  # the next pass reports it
                            await self._look_for_cluster()
                    await trio.sleep(LOOK_INTERVAL * self._rng.uniform(0.5, 1.0))

    # --- Looking for a cluster ---------------------------------------------------------

    async def _look_for_cluster(self) -> None:
        """Greet all listed addresses once; then join, launch, or log what the member waits for."""
        greetings = await map_concurrently(self._greeting, self._remotes)
        clusters = {each.cluster for each in greetings if isinstance(each, Greeting)}
        record = self._volume.record
        if record is None and clusters:
            await self._join()
        elif record is None:
            silent = (f"{at}: {why}" for at, why in zip(self._listed, greetings, strict=True))
            self._log(
                "blank",
                f"{self.waits_for()}. No acceptor answers: {'; '.join(silent)}. If the cluster "
                "exists already, check these addresses, and start its members",
            )
        elif record.cluster in clusters:
            self._launch(record.cluster)
        elif clusters:
            self._log(
                "stale",
                "its volume is from an unfinished `paxoskv bootstrap`, and another cluster answers "
                "at the listed addresses; to join that one, empty the volume and start again, "
                f"but {WHEN_READY}",
            )
        elif trio.current_time() > self._last_request + _ABANDONED:
            self._log("founding", f"{self.waits_for()}; if that was interrupted, run it again")

    async def _greeting(self, remote: Remote) -> Greeting | str:
        try:
            return await remote.greeting()
        except (OSError, ProtocolError) as error:
            return str(error)

    async def _join(self) -> None:
        """Become a newcomer of the cluster at the listed addresses, if a quorum of it answers."""
        try:
            async with open_client(
                self._listed, DEFAULT_TIMEOUT, self._rng, encrypt=self._encrypt
            ) as client:
                epoch = await current_epoch(client)
                cluster, token_base = client.cluster.id, client.cluster.token_base
        except PaxosKVError as error:
            reason = error.reason if isinstance(error, Unavailable) else str(error)
            self._log(
                "no quorum",
                f"its volume is empty; it waits for a quorum to join ({reason}). Start the other "
                "members. If a majority of the volumes is lost, stop all members, save the rest "
                "with `paxoskv backup FILE --from DIRECTORY`, start all members on new "
                f"directories, and run `paxoskv bootstrap --from FILE`. {CHECK_RESCUE}",
            )
            return
        if self._volume.record is None:
            # Draw a new id, even if `bootstrap` was told one. This volume may be a copy from that
            # time, and the original may have voted under that id since.
            me = Member(new_id(), self._address)
            self._volume.join(Identity(cluster, me.id, (me,), token_base), epoch)
            logger.info("joins cluster %s as acceptor %s", cluster.hex(), me.id.hex())
            self._running.cancel()

    def _log(self, kind: str, message: str) -> None:
        if trio.current_time() >= self._logged.get(kind, -math.inf) + WARNING_INTERVAL:
            self._logged[kind] = trio.current_time()
            logger.log(logging.INFO if kind == "blank" else logging.WARNING, "%s", message)

    # --- Answering `bootstrap` ---------------------------------------------------------

    def _answer(self, request: FoundingRequest) -> Standing:
        """Act on a request. Nothing is awaited here, so no other request comes in between."""
        volume, self._last_request = self._volume, trio.current_time()
        acceptor, problem = volume.acceptor or new_id(), ""
        try:
            if volume.acceptor is None:
                volume.promise(acceptor, None)
            match request:
                case Offer(record):
                    self._problem = ""
                    if self._may_store(record):
                        volume.check_room(record)  # first, or no other backup could be tried
                        volume.promise(acceptor, record)
                        logger.info("takes part in founding cluster %s", record.cluster.hex())
                    self._prepare_if_complete()
                case Upload(cluster, offset, data) if volume.record and not volume.is_prepared:
                    is_next = (cluster, offset) == (volume.record.cluster, volume.received)
                    if is_next and 0 < len(data) <= volume.record.size - offset:
                        volume.append(data)
                        self._prepare_if_complete()
                case Launch(cluster):
                    self._launch(cluster)
            if volume.record and not isinstance(request, Launch):
                volume.check_room(volume.record)
        except DirectoryError as error:
            if isinstance(request, Launch) and not isinstance(error, VolumeNotEmptyError):
                raise
            problem = _reported(error)
        return Standing(
            acceptor,
            self._address,
            self._listed,
            volume.record,
            volume.received,
            volume.is_prepared,
            problem or self._problem,
        )

    def _may_store(self, record: Founding) -> bool:
        """Return whether this is the first record, and has this volume's id and --cluster."""
        addresses = sorted(member.address for member in record.members)
        is_listed = (self._volume.acceptor, self._address) in record.members
        return self._volume.record is None and is_listed and addresses == sorted(self._listed)

    def _prepare_if_complete(self) -> None:
        volume = self._volume
        if volume.record and volume.received >= volume.record.size and not volume.is_prepared:
            self._must_prepare.set()

    async def _prepare_when_asked(self) -> NoReturn:
        """Build the data directory. That may take minutes, during which requests are answered."""
        while True:
            await self._must_prepare.wait()
            try:
                await self._volume.prepare()
            except PaxosKVError as error:
                self._problem = _reported(error)
            self._must_prepare = trio.Event()

    def _launch(self, cluster: bytes) -> None:
        volume = self._volume
        if self._running.cancel_called or not volume.is_prepared:
            return
        if volume.record is not None and volume.record.cluster == cluster:
            volume.launch()
            logger.info("is a first member of cluster %s", cluster.hex())
            self._running.cancel()

    # --- Connections -------------------------------------------------------------------

    async def _listen(self, listener: trio.SocketListener, nursery: trio.Nursery) -> NoReturn:
        await accept_forever(
            listener,
            lambda tcp: nursery.start_soon(self._handle, tcp),
            lambda: MAX_BLANK_CONNECTIONS - len(self._connections),
            partial(self._log, "accept"),
        )

    async def _handle(self, accepted: trio.abc.Stream) -> None:
        connections = self._connections
        if len(connections) >= MAX_BLANK_CONNECTIONS:
            oldest = min(connections, key=connections.__getitem__)
            del connections[oldest]
            oldest.cancel()
        with (
            Stream.over(accepted) as stream,
            suppress(trio.BrokenResourceError, trio.ClosedResourceError),
            trio.move_on_after(GREETING_TIMEOUT) as scope,
        ):
            connections[scope] = False
            try:
                await self._converse(stream, scope)
            except ProtocolError as error:
                self._log("protocol", f"closed the connection from {stream.peer}: {error}")
            finally:
                connections.pop(scope, None)

    async def _converse(self, stream: Stream, scope: trio.CancelScope) -> None:
        """Tell the peer that this member is blank, and answer it if it is ``bootstrap``."""
        if self._accept is not None:
            try:
                stream = await self._accept(stream)
            except ProtocolError as error:
                await stream.send_all(encode_farewell(str(error)))  # as an acceptor does
                raise
        if self._has_other_files():
            await stream.send_all(encode_farewell(_NOT_EMPTY))
            return
        await stream.send_all(BLANK_NOTICE)
        scope.deadline = trio.current_time() + HELLO_TIMEOUT
        data = await stream.receive()
        if begins_tls(data):
            raise ProtocolError("it speaks TLS, and this member was started without certificates")
        buffer, has_greeted = FrameBuffer(MAX_GREETING_BYTES), False
        while data:
            scope.deadline = trio.current_time() + STALLED_FRAME_TIMEOUT
            for payload in buffer.feed(data):
                # Answer nothing more if the member has stopped being blank meanwhile.
                await trio.lowlevel.checkpoint_if_cancelled()
                if has_greeted and stream.rights is not None:
                    problem = f"bootstrap needs a full certificate, not this one; {stream.rights}"
                    refusal = Standing(new_id(), self._address, (), None, 0, False, problem)
                    await stream.send_all(frame(encode_standing(refusal)))
                    return
                if has_greeted:
                    reply = self._answer(decode_request(payload))
                    await stream.send_all(frame(encode_standing(reply)))
                else:
                    decode_hello(payload)
                    buffer.limit = MAX_UPLOAD_BYTES + KIB
                    has_greeted = self._connections[scope] = True
            data = await stream.receive()


def _reported(error: PaxosKVError) -> str:
    """Log an error, and return its text for ``bootstrap``."""
    logger.warning("cannot take part in `paxoskv bootstrap`: %s", error)
    return str(error)
