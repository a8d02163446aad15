"""The processes: acceptors and clients, which are killed, stopped and started again."""

from __future__ import annotations

import json
import math
import os
import re
import resource
import shutil
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path

import trio

from paxoskv._base.identity import Address
from tests.support.directories import delete, fingerprint, put_at

from .client import IDLE, READY, Spec
from .proxy import Proxy
from .regions import SOURCE
from .tls import Tls

ROOT = Path(__file__).parents[3]
PATIENCE = 90.0
"""Seconds for anything that must happen in the end. A second or two suffice on an idle machine."""

JSON_LOG = "--log-format=json"

UNAVAILABLE, REFUSED = 4, 6
"""Exit codes."""

TOOL_COMMAND = ["paxoskv"]
CLIENT_COMMAND = ["tests.checkers.chaos.client"]
COMMAND = ["tests.checkers.chaos.acceptor"]
"""What runs a command, a client and an acceptor. A test may plant a bug by replacing them."""

LISTENING = re.compile(rb'(?:^|"message":")listening on .*:(\d+)(?:"})?\n', re.MULTILINE)
METRICS = re.compile(rb'(?:^|"message":")metrics at http://.*:(\d+)/metrics(?:"})?\n', re.MULTILINE)
WATCHES = re.compile(rb"watches: (\d+)\n")


class Machine:
    """A process that may be started again after its end.

    What it says on standard error goes into a log.

    Attributes:
        said: what it has said since its last start.
        news: wakes its tasks when it has said more, or has ended.
        problems: the ends of its processes that nobody asked for.
        source: the address from which it connects, if it has a region of its own.
    """

    def __init__(self, log: Path, nursery: trio.Nursery) -> None:
        self.log = log
        self._nursery = nursery
        self._process: trio.Process | None = None
        self._killed: set[trio.Process] = set()
        self._stops: Counter[trio.Process] = Counter()
        self._ended = trio.Event()  # and all that it has said is read
        self.news = trio.lowlevel.ParkingLot()
        self.said = bytearray()
        self.problems: list[str] = []
        self.source = ""

    @property
    def process(self) -> trio.Process:
        assert self._process is not None, "not started"
        return self._process

    @property
    def runs(self) -> bool:
        return self._process is not None and self._process.poll() is None

    def signal(self, number: signal.Signals) -> None:
        """Send it a signal, if it runs."""
        if self.runs:
            os.kill(self.process.pid, number)

    @contextmanager
    def stopped(self) -> Iterator[None]:
        """Stop its present process for the time of the block. Such blocks may overlap."""
        process = self.process
        self._stops[process] += 1
        process.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self._stops[process] -= 1
            if not self._stops[process]:
                del self._stops[process]
                process.send_signal(signal.SIGCONT)

    async def kill(self) -> None:
        """Kill it, as a crash would."""
        if self._process is not None:
            if self.runs:
                self._killed.add(self._process)
                self._process.kill()
            await self._ended.wait()

    async def _until(self, condition: Callable[[], object], patience: float = PATIENCE) -> bool:
        """Wait for a condition on its output. Return False if it ends first, or takes too long."""
        with trio.move_on_after(patience):
            while not (condition() or self._ended.is_set()):
                await self.news.park()
        return bool(condition())

    def _may_end(self, code: int, said: bytearray) -> bool:
        """Return whether it is right that the process has ended like this, without a kill."""
        raise NotImplementedError

    async def _open(self, command: list[str], stdout: int = subprocess.DEVNULL) -> None:
        # Shielded, so that no process begins that this object does not know.
        with trio.CancelScope(shield=True):
            process = await trio.lowlevel.open_process(
                [sys.executable, "-m", *command],
                stdout=stdout,
                stderr=subprocess.PIPE,
                cwd=ROOT,
                env=os.environ | {SOURCE: self.source},
            )
        self._process = process
        self.said = bytearray()
        self._ended = trio.Event()
        self._nursery.start_soon(self._listen, process, self.said, self._ended)

    async def _listen(self, process: trio.Process, said: bytearray, ended: trio.Event) -> None:
        assert process.stderr is not None
        # Shielded, since `kill` waits for this. Every process is killed in the end: see `ending`.
        with trio.CancelScope(shield=True), self.log.open("ab", buffering=0) as file:
            async with process.stderr:
                async for data in process.stderr:
                    file.write(data)
                    said += data
                    self.news.unpark_all()
            code = await process.wait()
        was_killed = process in self._killed and code == -signal.SIGKILL
        self._killed.discard(process)
        if not (was_killed or self._may_end(code, said)):
            self.problems.append(f"{self.log.stem} ended by itself with {code}: {gist(said)}")
        ended.set()
        self.news.unpark_all()


def gist(said: bytes | bytearray) -> str:
    """Return the last line that names an exception, or else the last line."""
    lines = said.decode(errors="replace").splitlines() or [""]
    errors = [line for line in lines if re.match(r"[ |]*[\w.]+(Error|Exception)\b", line)]
    return (errors or lines)[-1].strip(" |")


class Acceptor(Machine):
    """A ``paxoskv serve`` process behind its proxy.

    Attributes:
        options: those of ``paxoskv serve``.
        cluster: if ``paxoskv start`` runs it instead, the addresses of the members.
        is_leaving: whether it may be removed.
        startup: how many seconds its last start took.
    """

    def __init__(
        self, directory: Path, proxy: Proxy, tls: Tls, log: Path, nursery: trio.Nursery
    ) -> None:
        super().__init__(log, nursery)
        self.options = ["--listen", "127.0.0.1:0", *tls.options("acceptor")]
        self.cluster: list[str] | None = None
        self.directory = directory
        self.proxy, self.source = proxy, proxy.source
        self._limit = resource.RLIM_INFINITY
        self.address = "{}:{}".format(*proxy.address)
        self.is_leaving = self._is_scrapped = self._is_hidden = self._is_deleted = False
        self._starting = trio.Lock()
        self.startup = 0.0

    @property
    def metrics_address(self) -> Address | None:
        """Where it serves its metrics, if it does."""
        found = METRICS.search(self.said) if self.runs else None
        return Address("127.0.0.1", int(found[1])) if found else None

    async def scrap(self) -> None:
        """Kill it, and never start it again."""
        async with self._starting:
            self._is_scrapped = True
            await self.kill()

    async def wipe(self) -> None:
        """Kill it, and give it an empty volume."""
        await self.kill()
        shutil.rmtree(self.directory)
        shutil.rmtree(self.initial, ignore_errors=True)
        self.directory.mkdir()

    async def delete_files(self) -> None:
        """Empty its volume while it runs, and wait until it has exited because of that."""
        self._is_deleted = True
        try:
            delete(self.directory)
            self.directory.mkdir()
            await self._ended.wait()
        finally:
            self.proxy.port, self._is_deleted = 0, False

    async def mount_late(self) -> None:
        """Put another volume at its path until it has exited. The volume must stay unchanged."""
        volume = self.directory.with_suffix(".volume")
        (volume / "store").mkdir(parents=True)
        for name in "000001.sst", "rows.sqlite-wal":  # an engine would delete these as obsolete
            (volume / "store" / name).write_text("of another member")
        before, self._is_hidden = fingerprint(volume), True
        hidden = put_at(self.directory, volume)
        try:
            if not await self._until(self._ended.is_set):
                self.problems.append(f"{self.log.stem} does not notice a late mount")
                await self.kill()
            if fingerprint(self.directory) != before:
                self.problems.append(f"{self.log.stem} has changed another volume")
        finally:
            self.proxy.port, self._is_hidden = 0, False
            shutil.rmtree(self.directory)
            hidden.rename(self.directory)

    @property
    def initial(self) -> Path:
        """Where an early copy of its directory is kept."""
        return self.directory.with_suffix(".initial")

    async def says(self, words: bytes, times: int = 1) -> bool:
        """Wait until its present process has said something. Return False if it ends first."""
        return await self._until(lambda: self.said.count(words) >= times, math.inf)

    async def start(self) -> None:
        """Start it, and wait until it listens, unless it is scrapped or was removed.

        Raises:
            RuntimeError: it did not; the message is what it said.
        """
        async with self._starting:
            if not self._is_scrapped:
                await self._start()

    async def _start(self) -> None:
        began = trio.current_time()
        words = ["serve"]
        if self.cluster is not None:
            words = ["start", "--address", self.address, "--cluster", ",".join(self.cluster)]
        await self._open([*COMMAND, *words, str(self.directory), *self.options])
        if not await self._until(lambda: LISTENING.search(self.said) or self._left(self.said)):
            raise RuntimeError(f"{self.log.stem} did not start: {self.said.decode()}")
        self.startup = trio.current_time() - began
        if found := LISTENING.search(self.said):
            self.proxy.port = int(found[1])

    async def kill(self) -> None:
        was_running = self.runs
        await super().kill()
        if was_running:
            self.proxy.port = 0  # another process may get its port

    async def watches(self) -> int:
        """Return how many watches it holds; 0 if it has ended."""
        start = len(self.said)
        self.signal(signal.SIGUSR1)
        await self._until(lambda: WATCHES.search(self.said, start))
        found = WATCHES.search(self.said, start)
        assert found or not self.runs, f"{self.log.stem} does not report its watches"
        return int(found[1]) if found else 0

    def _left(self, said: bytearray) -> bool:
        return self.is_leaving and b"was removed" in said

    def _may_end(self, code: int, said: bytearray) -> bool:
        has_noticed = self._is_hidden and b"now leads to another directory" in said
        has_noticed |= self._is_deleted and b"The others have a quorum" in said
        return code == REFUSED and (has_noticed or self._left(said))

    def set_short(self, *, is_short: bool) -> None:
        """Make the running process short of disk space, or end that."""
        if LISTENING.search(self.said):  # until then, the signal would end it
            self.signal(signal.SIGUSR2 if is_short else signal.SIGWINCH)

    def fill_disk(self) -> None:
        """Let none of its files grow any more, as on a full disk."""
        self._set_limit(0)

    def empty_disk(self) -> None:
        self._set_limit(self._limit)

    def _set_limit(self, limit: int) -> None:
        if self.runs:
            with suppress(ProcessLookupError):  # it has just ended
                _, self._limit = resource.prlimit(self.process.pid, resource.RLIMIT_FSIZE)
                limits = (limit, self._limit)
                resource.prlimit(self.process.pid, resource.RLIMIT_FSIZE, limits)


async def start_all(acceptors: Sequence[Acceptor]) -> None:
    """Start acceptors at the same time.

    Raises:
        RuntimeError: one of them did not start.
    """
    try:
        async with trio.open_nursery() as nursery:
            for acceptor in acceptors:
                nursery.start_soon(acceptor.start)
    except* RuntimeError as errors:
        failure = errors.exceptions[0]
    else:
        return
    raise failure


class Client(Machine):
    """A ``tests.checkers.chaos.client`` process. Each start has a name and a history of its own."""

    def __init__(self, spec: Spec, nursery: trio.Nursery) -> None:
        super().__init__(Path(spec.scratch, f"{spec.name}.log"), nursery)
        self._spec = spec
        self._starts = 0
        self._is_closing = False

    async def start(self, seed: int, slowness: float) -> None:
        """Start it, and wait until it takes signals. See ``Spec`` for the arguments."""
        name = f"{self._spec.name}.{self._starts}"
        spec = self._spec._replace(name=name, seed=seed, slowness=slowness)
        self._starts += 1
        self._is_closing = False
        await self._open([*CLIENT_COMMAND, json.dumps(spec)])
        await self._until(lambda: f"{READY}\n".encode() in self.said)

    async def finish(self, patience: float = PATIENCE) -> None:
        """Let it say goodbye, and wait until it is idle. If it does not, that is a problem."""
        self.signal(signal.SIGUSR1)
        if not await self._until(lambda: f"{IDLE}\n".encode() in self.said, patience) and self.runs:
            last = gist(self.said).replace(READY, "waits for its last calls")
            self.problems.append(f"{self.log.stem} still {last}, {patience:g} s after the healing")

    async def close(self) -> None:
        """Let it close in good order. If it does not, that is a problem, and it is killed."""
        self._is_closing = self.runs
        self.signal(signal.SIGTERM)
        if not await self._until(self._ended.is_set):
            self.problems.append(f"{self.log.stem} did not close within {PATIENCE:g} s")
            await self.kill()

    def _may_end(self, code: int, said: bytearray) -> bool:
        return code == 0 and self._is_closing


class Command(Machine):
    """A ``paxoskv`` command that ends by itself."""

    async def run(self, *args: str, stdout: int = subprocess.DEVNULL) -> bool:
        """Run it. Return False if it was killed, or if too few acceptors have answered.

        Raises:
            RuntimeError: it failed otherwise; the message is what it said.
        """
        await self._open([*TOOL_COMMAND, *args], stdout)
        await self._ended.wait()
        code = self.process.returncode
        if code not in {0, UNAVAILABLE, REFUSED, -signal.SIGKILL}:
            raise RuntimeError(f"paxoskv {args[0]} ended with {code}: {self.said.decode()}")
        return code == 0

    def _may_end(self, code: int, said: bytearray) -> bool:
        return True  # `run` judges that


@asynccontextmanager
async def ending(machines: Sequence[Machine]) -> AsyncIterator[None]:
    """At the end of the block, kill the processes that still run."""
    try:
        yield
    finally:
        with trio.CancelScope(shield=True):
            for machine in machines:
                await machine.kill()
