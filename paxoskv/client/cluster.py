"""A client's view of the cluster: who the members are, and a link to each of them.

Rule R10. A client opens a link to each address that it was given. Each cluster that an acceptor
names in its greeting is a *candidate*, and the client opens links to its members as well. It
*adopts* a candidate once a quorum of its members has greeted (one member, if only one address was
given) and most of the given addresses belong to it. So a client that was given addresses of two
clusters by mistake never writes to the wrong one. From then on each link is bound to one acceptor
identity: another acceptor that answers there is a stranger, and counts as no answer.
The client inside an acceptor knows its cluster beforehand. It is *pinned* to it: it adopts that
one at once, and so never another.

Rule R13. Whichever acceptor of the cluster tells of a later epoch, the client enters it, and tells
the others. It keeps listening at given addresses that are no member's: they may show it the way.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import count
from random import Random

import trio

from ..errors import PaxosKVError, WrongCluster
from ..identity import Address, Epoch, new_id
from ..limits import LINGER
from ..paxos.messages import AcceptorId, Reply
from ..paxos.quorums import Joint, Quorums
from ..paxos.requests import Array
from ..wire.greeting import Greeting
from ..wire.tls import Connect
from ._pending import Frame, Pending
from .link import Link, Welcome


class _Candidate:
    """A cluster that may be the one that is meant: its members, and a link to each."""

    def __init__(self, cluster: bytes, epoch: Epoch) -> None:
        self.id = cluster
        self.links: dict[AcceptorId, Link] = {}
        self.greeted: set[AcceptorId] = set()
        self.token_base = 0  # known once an acceptor has greeted
        self.enter(epoch)

    def enter(self, epoch: Epoch) -> None:
        self.epoch = epoch
        self.members = epoch.all_members
        self.greeted &= self.members.keys()
        self.quorums = Quorums(len(self.members), epoch.number)
        if epoch.coming:
            self.quorums = Joint(dict(epoch.members), dict(epoch.coming), epoch.number)


class Cluster:
    """The members of one cluster, learned from the greetings of its acceptors.

    Args:
        addresses: where to look for acceptors.
        nursery: where the links run; they end when it is cancelled.
        rng: for the jitter of reconnects.
        changed: is called when the epoch or a link has changed: see :class:`.Link`.
        encrypt: encrypts each new connection; None: they are not encrypted.
        pinned: the id of the only cluster to talk to, and an epoch of it; None: the addresses
            decide.

    Attributes:
        me: the id of the client.
        connect_delay: about how many seconds it waits before it connects to a new member.
    """

    def __init__(
        self,
        addresses: Sequence[Address],
        nursery: trio.Nursery,
        rng: Random,
        changed: Callable[[], None],
        encrypt: Connect | None = None,
        pinned: tuple[bytes, Epoch] | None = None,
    ) -> None:
        self.me = new_id()
        self.connect_delay = 0.0
        self._numbers = count()  # of its frames
        self._nursery = nursery
        self._rng = rng
        self._on_change = changed
        self._encrypt = encrypt
        self._candidates: dict[bytes, _Candidate] = {}
        self._adopted = trio.Event()
        self._links: dict[AcceptorId, Link] = {}  # of the members, in their order
        self._ours: _Candidate | None = None  # once it is adopted
        # The links to the given addresses, each with the id of the cluster that it has led to.
        self._given = {self._link(address): b"" for address in addresses}
        if pinned is not None:
            ours = _Candidate(*pinned)
            self._find_members(ours)
            self._commit_to(ours)

    def frame(self, requests: Sequence[Array], chosen: Sequence[Sequence[int]] = ()) -> Frame:
        """Make the next frame of the client. The arguments are those of :class:`.Frame`."""
        return Frame(next(self._numbers), requests, chosen, self.quorums.epoch)

    @contextmanager
    def asking(self, link: Link, requests: Sequence[Array], epoch: int) -> Iterator[Pending]:
        """Ask one acceptor in an epoch. During the block, a lost connection loses no question."""
        if self._ours is not None:
            link.tell(self.id, self.epoch)
        frame = Frame(next(self._numbers), requests, (), epoch)
        try:
            yield link.ask(frame)
        finally:
            link.forget(frame)

    def ask_once(self, link: Link, *requests: Array) -> Pending:
        """Send a frame to one acceptor if that is possible now, and never again."""
        pending = link.ask(self.frame(requests))
        link.forget(pending.frame)
        return pending

    async def ask(self, link: Link, request: Array, epoch: int) -> Reply | None:
        """Ask one acceptor, and wait for its reply, however long. None: the epoch is over there."""
        with self.asking(link, [request], epoch) as pending:
            await pending.answered.wait()
        return pending.last_reply

    @contextmanager
    def visit(self, address: Address, acceptor: AcceptorId | None = None) -> Iterator[Link]:
        """Have a link to an acceptor of this cluster, which need not be a member.

        Args:
            address: where it is.
            acceptor: its id; None: whoever answers first.
        """

        def welcome(link: Link, greeting: Greeting) -> Link:
            if greeting.cluster != self.id:
                raise _belongs_to(greeting.cluster)
            link.acceptor = link.acceptor or greeting.acceptor
            if link.acceptor != greeting.acceptor:
                raise _another(link.acceptor, greeting.acceptor)
            return link

        link = self._link(address, acceptor, welcome)
        try:
            yield link
        finally:
            link.close()

    @property
    def links(self) -> dict[AcceptorId, Link]:
        """The link to each member, by its id; none until they are known. Each epoch has its own."""
        return self._links

    @property
    def id(self) -> bytes:
        """The id of the cluster. The members must be known already."""
        assert self._ours is not None
        return self._ours.id

    @property
    def token_base(self) -> int:
        """What to add to a version to get a fencing token. An acceptor must have answered."""
        assert self._ours is not None
        return self._ours.token_base

    @property
    def epoch(self) -> Epoch:
        """The latest epoch that the client has heard of. The members must be known already."""
        assert self._ours is not None
        return self._ours.epoch

    @property
    def quorums(self) -> Quorums:
        """The quorums of that epoch. The members must be known already."""
        assert self._ours is not None
        return self._ours.quorums

    def enter(self, cluster: bytes, epoch: Epoch) -> None:
        """Enter an epoch of a cluster, if it is a later one."""
        candidate = self._candidates.get(cluster)
        if candidate is None or epoch.number <= candidate.epoch.number:
            return
        candidate.enter(epoch)
        for acceptor in [each for each in candidate.links if each not in candidate.members]:
            self._dismiss(candidate.links.pop(acceptor))
        self._find_members(candidate)
        if candidate is self._ours:
            self._take_members(candidate)
        self._changed()

    def _dismiss(self, link: Link) -> None:
        """Let the link to a former member end. Once it was used, it never leads to anybody else."""
        if self._ours is None and link in self._given:
            link.acceptor = None
            return
        link.close(after=LINGER)
        if link in self._given:
            self._given[self._link(link.addresses[0])] = self._given.pop(link)

    def _take_members(self, ours: _Candidate) -> None:
        """Ask the members of the epoch from now on. They hear of it, and so do those before."""
        before, self._links = self._links, {each: ours.links[each] for each in ours.members}
        for acceptor, link in (before | self._links).items():
            link.acceptor = acceptor
            link.tell(ours.id, ours.epoch)

    @property
    def sure(self) -> bool:
        """Whether no address that has not answered yet may decide which cluster is meant."""
        return self._adopted.is_set() or all(
            cluster or link.failed for link, cluster in self._given.items()
        )

    @property
    def searching(self) -> bool:
        """Whether a given address has not answered yet, and may still lead to a member."""
        return not all(link.up or link.closed or link.unreachable for link in self._given)

    async def known(self) -> None:
        """Wait until the members are known."""
        await self._adopted.wait()

    def refusal(self) -> PaxosKVError | None:
        """Return why no quorum is left to ask, or None if there may be one.

        An acceptor that does not answer may come back. One that belongs to another cluster, or
        speaks another version of the protocol, is of no use.
        """
        if self._ours is not None:
            return self._hopeless(self._ours)
        if not self._candidates:
            refused = {link: link.refused for link in self._given if link.refused}
            return _together(refused) if len(refused) == len(self._given) else None
        if dispute := self.dispute():
            return dispute
        bound = {link for each in self._candidates.values() for link in each.links.values()}
        if any(
            not leads_to and not link.refused
            for link, leads_to in self._given.items()
            if link not in bound
        ):
            return None  # it may lead to a member that has moved there
        refusals = [self._hopeless(each) for each in self._candidates.values()]
        # While one candidate may still reach its quorum, there is something to wait for.
        return refusals[0] if all(refusals) else None

    def _hopeless(self, candidate: _Candidate) -> PaxosKVError | None:
        """Return an error if wrong acceptors answer on so many links that no quorum is left."""
        links = {each: candidate.links[each] for each in candidate.members}
        meant = None if candidate is self._ours else candidate
        refused = {link: error for link in links.values() if (error := self._refused(link, meant))}
        left = [acceptor for acceptor, link in links.items() if link not in refused]
        return None if candidate.quorums.reached(left) else _together(refused)

    def _refused(self, link: Link, candidate: _Candidate | None) -> PaxosKVError | None:
        """Return why a link leads to a wrong acceptor, or None if that is not known."""
        leads_to = self._given.get(link, b"")
        if candidate is not None and leads_to and leads_to != candidate.id:
            return _belongs_to(leads_to)
        return link.refused

    def reached(self, link: Link) -> bool:
        """Return whether the link is up, and no stranger answers in place of the member."""
        return link.up and self._stranger(link) is None

    def reason(self, link: Link) -> str:
        """Say why the member on this link has not answered, for an error message."""
        stranger = self._stranger(link)
        return link.explain() if stranger is None else str(stranger)

    def _stranger(self, link: Link) -> PaxosKVError | None:
        """Return why the acceptor that answers on a link is not the member, if that is known.

        Until a cluster is adopted, the likeliest candidate is taken for it.
        """
        return self._refused(link, None if self._links else self._likeliest())

    def members(self) -> list[Link]:
        """Return the links to the members.

        Until a cluster is adopted, these are the members of the likeliest candidate. If there is
        none, they are the links to the given addresses.
        """
        if self._links:
            return list(self._links.values())
        candidate = self._likeliest()
        if candidate is None:
            return list(self._given)
        return [candidate.links[acceptor] for acceptor in candidate.members]

    def needed(self, answered: Collection[AcceptorId]) -> int:
        """Return how many of :meth:`members` must answer, if these have."""
        candidate = self._likeliest()
        quorums = Quorums(len(self._given)) if candidate is None else candidate.quorums
        return quorums.needed(answered)

    def _likeliest(self) -> _Candidate | None:
        """Return the candidate of which the most members have greeted, if there is any."""
        return max(self._candidates.values(), key=lambda each: len(each.greeted), default=None)

    def explain(self, answered: Collection[AcceptorId]) -> str:
        """Say how many acceptors answered, how many are needed, and why the others did not answer.

        Args:
            answered: the acceptors that did.
        """
        links = self._links
        if not links:
            candidate = self._likeliest()
            if candidate is None:
                return f"no acceptor was reached: {self._reasons(self._given)}"
            if candidate.quorums.reached(candidate.greeted):
                unknown = [
                    link
                    for link, leads_to in self._given.items()
                    if not leads_to and not self._is_of(link, candidate)
                ]
                return f"it is not known yet to which cluster belongs {self._reasons(unknown)}"
            links, answered = candidate.links, candidate.greeted
        missing = [link for acceptor, link in links.items() if acceptor not in answered]
        return (
            f"{len(answered)} of {len(links)} acceptors answered, and {self.needed(answered)} "
            f"are needed: {self._reasons(missing)}"
        )

    def absent(self, answered: Collection[AcceptorId]) -> str:
        """Name the acceptors that are down or late, and say why; "" if there are none.

        Args:
            answered: the acceptors to leave out, for they have answered.
        """
        return self._reasons(
            link
            for acceptor, link in self._links.items()
            if acceptor not in answered and not link.responsive
        )

    def _reasons(self, links: Iterable[Link]) -> str:
        return "; ".join(f"{link.reached}: {self.reason(link)}" for link in links)

    def _link(
        self, address: Address, acceptor: AcceptorId | None = None, welcome: Welcome | None = None
    ) -> Link:
        welcome = welcome or self._welcome
        link = Link(
            self.me,
            self._numbers,
            address,
            welcome,
            self.enter,
            self._changed,
            self._rng,
            self._encrypt,
        )
        link.acceptor = acceptor
        link.alone = lambda: not any(each.up for each in self._links.values())
        self._nursery.start_soon(link.run, 0.0 if self._ours is None else self.connect_delay)
        return link

    def _changed(self) -> None:
        self._adopt()  # a given address that cannot be reached no longer prevents it
        self._on_change()

    def _welcome(self, link: Link, greeting: Greeting) -> Link | None:
        """Check the acceptor that a link has reached, and bind the link to it.

        Returns:
            The link that is to use the connection, if any.

        Raises:
            WrongCluster: the link should not lead to this acceptor.
        """
        cluster, acceptor, epoch = greeting.cluster, greeting.acceptor, greeting.epoch
        self.enter(cluster, epoch)
        if link.closed:
            return None
        candidate = self._candidates.get(cluster)
        if link not in self._given and not self._is_of(link, candidate):
            raise _belongs_to(cluster)
        if candidate is None:
            if self._adopted.is_set():
                raise _belongs_to(cluster)
            candidate = _Candidate(cluster, epoch)
        candidate.token_base = max(candidate.token_base, greeting.token_base)
        is_current = epoch.number == candidate.epoch.number
        if is_current and epoch.all_members.keys() != candidate.members.keys():
            raise WrongCluster("it has other members for the same cluster")
        if link in self._given and self._given[link] != candidate.id:
            self._leads_to(link, candidate)
        user: Link | None = link
        if acceptor in candidate.members:
            user = self._bind(candidate, link, acceptor)
            candidate.greeted.add(acceptor)
        self._find_members(candidate)
        for member, own in candidate.links.items():
            if own is link and member != acceptor:  # a newcomer, at the address of a lost member
                raise _another(member, acceptor)
            if is_current:  # one of them may have moved since another has greeted
                own.may_be_at(epoch.all_members[member])
        self._adopt()
        return user

    def _is_of(self, link: Link, candidate: _Candidate | None) -> bool:
        """Return whether a link is that of a member of the candidate."""
        return candidate is not None and link in candidate.links.values()

    def _leads_to(self, link: Link, candidate: _Candidate) -> None:
        """Take note that a given address leads to a cluster.

        The cluster that it led to before is dropped if no other given address leads there.
        """
        before = self._given[link]
        self._given[link] = candidate.id
        self._candidates[candidate.id] = candidate
        if before and before not in self._given.values() and not self._adopted.is_set():
            self._drop(self._candidates.pop(before))

    def _bind(self, candidate: _Candidate, link: Link, acceptor: AcceptorId) -> Link | None:
        """Bind a link to the acceptor that it has reached, unless that one has a link already.

        Returns:
            The link that is to use the connection, if any.

        Raises:
            WrongCluster: the link is bound to another acceptor.
        """
        bound = candidate.links.get(acceptor)
        expected = next((each for each, own in candidate.links.items() if own is link), acceptor)
        if expected != acceptor:
            # The acceptor that answers has this address, so its own link is to try it.
            if bound is None:
                candidate.links[acceptor] = self._link(link.reached, acceptor)
            elif link.reached not in bound.addresses:
                bound.addresses.insert(0, link.reached)
            raise _another(expected, acceptor)
        if bound is None:
            candidate.links[acceptor] = link
            link.acceptor = acceptor
        elif bound is not link:
            # A given address leads to a member that has another link already. That link tries
            # it first the next time, for the user has chosen it.
            if link.reached not in bound.addresses:
                bound.addresses.insert(0, link.reached)
            if any(link in each.links.values() for each in self._candidates.values()):
                return link
            # The member's own address may be out of reach, as behind a mapped port. So its link
            # gets this connection, unless it has yet to show to which cluster a given one leads.
            return None if self._ours is None and bound in self._given else bound
        return link

    def _find_members(self, candidate: _Candidate) -> None:
        """Give each member a link: that to its address if this was given, else a new one."""
        bound = list(candidate.links.values())
        unbound = {
            link.addresses[0]: link
            for link in self._given
            if self._ours is None and not (link in bound or link.up or link.closed)
        }
        for acceptor, address in candidate.members.items():
            if acceptor not in candidate.links:
                given = unbound.pop(address, None)
                if given is not None and self._given[given] in {b"", candidate.id}:
                    candidate.links[acceptor] = given
                else:
                    candidate.links[acceptor] = self._link(address, acceptor)

    def _drop(self, candidate: _Candidate) -> None:
        """Close the links of a candidate, and reopen those to given addresses."""
        for link in candidate.links.values():
            link.reopen() if link in self._given else link.close()

    def _adopt(self) -> None:
        """Adopt a candidate, if it is clear by now which one is meant."""
        if self._adopted.is_set():
            return
        for candidate in self._candidates.values():
            enough = candidate.quorums.reached(candidate.greeted)
            if (enough or len(self._given) == 1) and self._is_meant(candidate):
                break
        else:
            return
        for other in self._candidates.values():
            if other is not candidate:
                self._drop(other)
        self._commit_to(candidate)

    def _commit_to(self, candidate: _Candidate) -> None:
        """Talk to this cluster from now on, and to no other."""
        self._ours = candidate
        self._take_members(candidate)
        self._candidates = {candidate.id: candidate}
        self._adopted.set()

    def _is_meant(self, candidate: _Candidate) -> bool:
        """Return whether most of the given addresses belong to this cluster.

        An address that cannot be reached, and is not that of a member, does not count.
        """
        ours, others, unknown = 0, 0, 0
        for link, cluster in self._given.items():
            if cluster == candidate.id:
                ours += 1
            elif cluster:
                others += 1
            elif link in candidate.links.values():
                ours += 1
            elif not link.failed:
                unknown += 1
        return ours > others + unknown

    def dispute(self) -> WrongCluster | None:
        """Return an error if the addresses belong to different clusters, and none has most."""
        if len(self._candidates) < 2 or any(map(self._is_meant, self._candidates.values())):
            return None
        if not self.sure:
            return None  # an address that has not answered yet may decide it
        return WrongCluster(
            "the addresses belong to different clusters, and none has most of them: "
            + "; ".join(
                f"{link.addresses[0]} to {cluster.hex()}"
                for link, cluster in self._given.items()
                if cluster
            )
        )


def _belongs_to(cluster: bytes) -> WrongCluster:
    return WrongCluster(f"it belongs to cluster {cluster.hex()}")


def _another(expected: AcceptorId, found: AcceptorId) -> WrongCluster:
    return WrongCluster(
        f"it is the address of acceptor {expected.hex()}, but {found.hex()} answers there"
    )


def _together(refused: dict[Link, PaxosKVError]) -> PaxosKVError:
    """Return one error that says why these links are of no use."""
    kind = type(next(iter(refused.values())))
    return kind("; ".join(f"{link.reached}: {error}" for link, error in refused.items()))
