"""A key-value store on textbook Paxos. Run this file to watch three proposers duel.

It needs only trio and cbor2, and cannot talk to members of paxoskv. Its acceptors keep their state
in memory, so one that has died must never come back. docs/tiny-paxos.md walks through the code.
"""

import random
import uuid
from contextlib import suppress
from typing import Any, NamedTuple

import cbor2
import trio

HOST = "127.0.0.1"
LENGTH_BYTES = 2  # so a message is shorter than 64 KiB
TIMEOUT = 10.0  # seconds for a whole call
MIN_BACKOFF, MAX_BACKOFF = 0.01, 0.5  # seconds: the first and the last bound of a random pause


class Instance(NamedTuple):  # one run of Paxos, which chooses one value
    key: str
    ver: int


class Ballot(NamedTuple):  # ordered by n; the proposer's id breaks a tie
    n: int
    proposer: str


class Vote(NamedTuple):
    ballot: Ballot
    value: str


class Prepare(NamedTuple):  # phase 1: "Promise to refuse all lower ballots."
    instance: Instance
    ballot: Ballot


class Promise(NamedTuple):  # "I promise, and this was my last vote."
    voted: Vote | None


class Accept(NamedTuple):  # phase 2: "Vote for this value."
    instance: Instance
    ballot: Ballot
    value: str


class Voted(NamedTuple):
    pass


class Refusal(NamedTuple):  # "I have promised this higher ballot."
    promised: Ballot


Request = Prepare | Accept
Reply = Promise | Voted | Refusal
TYPES = {t.__name__: t for t in (Instance, Ballot, Vote, Prepare, Promise, Accept, Voted, Refusal)}


def pack(item: object) -> object:
    """Turn named tuples into lists: Ballot(1, "a") becomes ["Ballot", 1, "a"]."""
    return [type(item).__name__, *map(pack, item)] if isinstance(item, tuple) else item


def unpack(item: Any) -> Any:
    if not isinstance(item, list):
        return item
    name, *fields = item
    return TYPES[name](*map(unpack, fields))


async def send(stream: trio.abc.Stream, message: Request | Reply) -> None:
    payload = cbor2.dumps(pack(message))
    await stream.send_all(len(payload).to_bytes(LENGTH_BYTES) + payload)


async def receive(stream: trio.abc.Stream) -> Any:
    length = int.from_bytes(await receive_exactly(stream, LENGTH_BYTES))
    return unpack(cbor2.loads(await receive_exactly(stream, length)))


async def receive_exactly(stream: trio.abc.Stream, count: int) -> bytes:
    data = b""
    while len(data) < count:
        if not (more := await stream.receive_some(count - len(data))):
            raise trio.BrokenResourceError("the peer has closed the connection")
        data += more
    return data


class Register(NamedTuple):  # all that an acceptor remembers about one instance
    promised: Ballot = Ballot(0, "")
    voted: Vote | None = None


def answer(register: Register, request: Request) -> tuple[Register, Reply]:
    """Apply the acceptor's rule: return its new state, and its reply."""
    if request.ballot < register.promised:
        return register, Refusal(register.promised)
    if isinstance(request, Prepare):
        return Register(request.ballot, register.voted), Promise(register.voted)
    return Register(request.ballot, Vote(request.ballot, request.value)), Voted()


async def run_acceptor(task_status: trio.TaskStatus[int]) -> None:
    """Listen on a free port, report that port, and answer one request on each connection."""
    registers: dict[Instance, Register] = {}

    async def serve(stream: trio.SocketStream) -> None:
        with suppress(trio.BrokenResourceError):  # a proposer hangs up once it has a quorum
            request = await receive(stream)
            register = registers.get(request.instance, Register())
            registers[request.instance], reply = answer(register, request)
            await send(stream, reply)  # a real acceptor first syncs the register to disk

    [listener] = await trio.open_tcp_listeners(0, host=HOST)
    _, port = listener.socket.getsockname()
    task_status.started(port)
    await trio.serve_listeners(serve, [listener])


class Proposer:
    """A client. A call that finds no quorum in time raises trio.TooSlowError."""

    def __init__(self, ports: list[int]) -> None:
        self.ports = ports
        self.quorum = len(ports) // 2 + 1
        self.id = uuid.uuid4().hex  # so that no two proposers share a ballot
        self.n = 0  # the highest ballot number that this proposer has used or seen

    async def set(self, key: str, ver: int, value: str) -> bool:
        """Write a version, unless it is taken. Return whether it now holds this value."""
        if not isinstance(value, str):
            raise TypeError("a value must be a str")
        return await self.decide(Instance(key, ver), value) == value

    async def get(self, key: str, ver: int) -> str | None:
        """Return the value of a version, or None if none is chosen yet."""
        return await self.decide(Instance(key, ver), None)

    async def decide(self, instance: Instance, own: str | None) -> str | None:
        """Run both phases, at ever higher ballots, and return the chosen value."""
        backoff = MIN_BACKOFF
        with trio.fail_after(TIMEOUT):
            while True:
                self.n += 1
                ballot = Ballot(self.n, self.id)
                print(f"  {own or 'a reader'} prepares ballot ({self.n}, {self.id[:4]})")
                if promises := await self.ask_quorum(Prepare(instance, ballot)):
                    votes = [promise.voted for promise in promises if promise.voted]
                    # The vote with the highest ballot may be chosen already, so adopt its value.
                    value = max(votes, key=lambda vote: vote.ballot).value if votes else own
                    if value is None:  # a reader has found no vote, so nothing is chosen
                        return None
                    if await self.ask_quorum(Accept(instance, ballot, value)):
                        return value
                await trio.sleep(random.uniform(0, backoff))  # give a rival the time to finish
                backoff = min(2 * backoff, MAX_BACKOFF)

    async def ask_quorum(self, request: Request) -> list[Any] | None:
        """Run one round. Return the replies of a quorum that agrees, or else None."""
        replies: list[Reply] = []

        async def ask(port: int) -> None:
            with suppress(OSError, trio.BrokenResourceError):  # a dead acceptor has no say
                async with await trio.open_tcp_stream(HOST, port) as stream:
                    await send(stream, request)
                    replies.append(await receive(stream))
            if len(replies) >= self.quorum:
                nursery.cancel_scope.cancel()  # do not wait for the slower acceptors

        async with trio.open_nursery() as nursery:
            for port in self.ports:
                nursery.start_soon(ask, port)
        if refusals := [reply for reply in replies if isinstance(reply, Refusal)]:
            self.n = max(self.n, *(refusal.promised.n for refusal in refusals))
            return None
        return replies if len(replies) >= self.quorum else None


async def duel(ports: list[int], ver: int) -> None:
    """Let three proposers compete for one version. Each then reads what was chosen."""

    async def compete(name: str) -> None:
        proposer = Proposer(ports)
        outcome = "wins" if await proposer.set("winner", ver, name) else "loses"
        print(f"version {ver}: {name} {outcome}, and reads {await proposer.get('winner', ver)!r}")

    async with trio.open_nursery() as nursery:
        for name in "Ada", "Bob", "Cyd":
            nursery.start_soon(compete, name)


async def main() -> None:
    async with trio.open_nursery() as survivors:
        async with trio.open_nursery() as victim:
            ports = [await each.start(run_acceptor) for each in (survivors, survivors, victim)]
            await duel(ports, 0)
            victim.cancel_scope.cancel()
        print("one of the three acceptors has died")
        await duel(ports, 1)
        survivors.cancel_scope.cancel()


if __name__ == "__main__":
    trio.run(main)
