"""Discovery: which cluster the user's addresses mean, and which link leads to which member (R10).

The addresses that the user gave are the *seeds*, and the client opens a link to each. Every cluster
named in an acceptor's greeting is a *candidate*, and the client opens links to its members too. It
*adopts* a candidate once a quorum of its members has greeted (one member, if there is only one
seed) and most seeds belong to it. So a client that was given addresses of two clusters by mistake
never writes to the wrong one.

From then on each link is bound to one acceptor id, and any other acceptor that answers there counts
as no answer. Links to seeds that are not members stay open, because they may report a later epoch.

The client inside an acceptor knows its cluster in advance. It is *pinned*: it adopts that cluster
at once, and so never another.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from paxoskv._base.identity import Address, Epoch
from paxoskv.errors import PaxosKVError, WrongCluster
from paxoskv.paxos.messages import AcceptorId
from paxoskv.wire.epochs import quorums_of
from paxoskv.wire.greeting import Greeting

from .link import Link

LINGER: Final = 10.0
"""How long a client keeps its link to a removed member, to receive the responses in flight."""

_UNKNOWN: Final = b""
"""The cluster id of a seed at which no acceptor has been accepted yet."""


class Candidate:
    """A cluster that the client has found: its latest known epoch, and a link to each member.

    Attributes:
        id: the cluster id.
        epoch, members, quorums: the latest known epoch, all its members, and its quorums.
        links: the link to each member.
        greeted: the members whose greeting was accepted.
        token_base: the base of fencing tokens; known once an acceptor has greeted.
    """

    def __init__(self, cluster: bytes, epoch: Epoch) -> None:
        self.id = cluster
        self.links: dict[AcceptorId, Link] = {}
        self.greeted: set[AcceptorId] = set()
        self.token_base = 0
        self.enter(epoch)

    def enter(self, epoch: Epoch) -> None:
        """Switch to an epoch. :meth:`Discovery.update_links` must follow."""
        self.epoch = epoch
        self.members = epoch.all_members
        self.greeted &= self.members.keys()
        self.quorums = quorums_of(epoch)

    def has(self, link: Link) -> bool:
        """Return whether a link belongs to one of the members."""
        return link in self.links.values()


class Discovery:
    """Checks greetings, assigns links to members, and decides which cluster to adopt.

    Args:
        open_link: starts a link to an address, for an acceptor id if that is known.
        on_adopt: called once, with the adopted candidate.

    Attributes:
        seeds: the link to each seed, with the id of the cluster that it has led to.
        candidates: by cluster id. After adoption, only the adopted one is left.
    """

    def __init__(
        self,
        open_link: Callable[[Address, AcceptorId | None], Link],
        on_adopt: Callable[[Candidate], None],
    ) -> None:
        self.seeds: dict[Link, bytes] = {}
        self.candidates: dict[bytes, Candidate] = {}
        self._adopted: Candidate | None = None
        self._open_link = open_link
        self._on_adopt = on_adopt

    def start(self, addresses: Sequence[Address], pinned: tuple[bytes, Epoch] | None) -> None:
        """Open a link to each seed, and adopt the pinned cluster if there is one."""
        self.seeds = {self._open_link(address, None): _UNKNOWN for address in addresses}
        if pinned is not None:
            candidate = Candidate(*pinned)
            self._link_members(candidate)
            self._adopt(candidate)

    # --- greetings and links -------------------------------------------------------------

    def on_greeting(self, link: Link, greeting: Greeting) -> Link | None:
        """Check the acceptor that a link has reached, and bind the link to it.

        Returns:
            The link that should use the connection, if any.

        Raises:
            WrongCluster: the link must not lead to this acceptor.
        """
        cluster, acceptor, epoch = greeting.cluster, greeting.acceptor, greeting.epoch
        candidate = self.candidates.get(cluster)
        if link not in self.seeds and not (candidate is not None and candidate.has(link)):
            raise other_cluster(cluster)
        if candidate is None:
            if self._adopted is not None:
                raise other_cluster(cluster)
            candidate = Candidate(cluster, epoch)
        candidate.token_base = max(candidate.token_base, greeting.token_base)
        is_current = epoch.number == candidate.epoch.number
        if is_current and epoch.all_members.keys() != candidate.members.keys():
            raise WrongCluster("it lists other members for the same epoch of this cluster")
        if link in self.seeds and self.seeds[link] != candidate.id:
            self._record_seed(link, candidate)
        owner: Link | None = link
        if acceptor in candidate.members:
            owner = self._bind(candidate, link, acceptor)
            candidate.greeted.add(acceptor)
        self._link_members(candidate)
        for member, member_link in candidate.links.items():
            if member_link is link and member != acceptor:
                # For example, a member has lost its disk, and a new acceptor has its address.
                raise other_acceptor(member, acceptor)
            if is_current:  # a member may have moved since the previous greeting
                member_link.connector.add_address(epoch.all_members[member])
        self.try_adopt()
        return owner

    def _record_seed(self, link: Link, candidate: Candidate) -> None:
        """Record a seed's cluster, and drop its previous one if no other seed leads there."""
        previous = self.seeds[link]
        self.seeds[link] = candidate.id
        self.candidates[candidate.id] = candidate
        if previous != _UNKNOWN and previous not in self.seeds.values() and self._adopted is None:
            self._drop(self.candidates.pop(previous))

    def _bind(self, candidate: Candidate, link: Link, acceptor: AcceptorId) -> Link | None:
        """Bind a link to the member that it has reached, unless that member already has one.

        Returns:
            The link that should use the connection, if any.

        Raises:
            WrongCluster: the link is bound to another member.
        """
        bound = candidate.links.get(acceptor)
        expected = next((id_ for id_, each in candidate.links.items() if each is link), acceptor)
        if expected != acceptor:
            # The member that answered is at this address, so its own link should try it.
            if bound is None:
                candidate.links[acceptor] = self._open_link(link.reached, acceptor)
            elif link.reached not in bound.addresses:
                bound.addresses.insert(0, link.reached)
            raise other_acceptor(expected, acceptor)
        if bound is None:
            candidate.links[acceptor] = link
            link.acceptor = acceptor
        elif bound is not link:
            # A seed leads to a member that already has a link. That link tries the seed first when
            # it reconnects, because the user chose this address.
            if link.reached not in bound.addresses:
                bound.addresses.insert(0, link.reached)
            if any(each.has(link) for each in self.candidates.values()):
                return link
            # The member's advertised address may be unreachable, as behind a mapped port. So its
            # link takes over this connection, unless it must still identify another seed's cluster.
            return None if self._adopted is None and bound in self.seeds else bound
        return link

    def update_links(self, candidate: Candidate) -> None:
        """After a change of epoch, release the links of former members, and link the new ones."""
        for former in [each for each in candidate.links if each not in candidate.members]:
            self._release(candidate.links.pop(former))
        self._link_members(candidate)

    def _release(self, link: Link) -> None:
        """Release the link of a former member. After adoption, it is never bound to another."""
        if self._adopted is None and link in self.seeds:
            link.acceptor = None
            return
        link.close(after=LINGER)
        if link in self.seeds:
            self.seeds[self._open_link(link.addresses[0], None)] = self.seeds.pop(link)

    def _link_members(self, candidate: Candidate) -> None:
        """Give each member a link: the seed's, if its address is a seed, or else a new one."""
        unbound = {
            link.addresses[0]: link
            for link in self.seeds
            if self._adopted is None and not (candidate.has(link) or link.up or link.closed)
        }
        for acceptor, address in candidate.members.items():
            if acceptor not in candidate.links:
                seed = unbound.pop(address, None)
                if seed is not None and self.seeds[seed] in {_UNKNOWN, candidate.id}:
                    candidate.links[acceptor] = seed
                else:
                    candidate.links[acceptor] = self._open_link(address, acceptor)

    def _drop(self, candidate: Candidate) -> None:
        """Close a candidate's links, except those to seeds, which reconnect for a new check."""
        for link in candidate.links.values():
            link.connector.reopen() if link in self.seeds else link.close()

    # --- adoption ------------------------------------------------------------------------

    def try_adopt(self) -> None:
        """Adopt a candidate if enough of its members have greeted, and it has most seeds."""
        if self._adopted is not None:
            return
        for candidate in self.candidates.values():
            has_quorum = candidate.quorums.reached(candidate.greeted)
            if (has_quorum or len(self.seeds) == 1) and self._has_most_seeds(candidate):
                break
        else:
            return
        for other in self.candidates.values():
            if other is not candidate:
                self._drop(other)
        self._adopt(candidate)

    def _adopt(self, candidate: Candidate) -> None:
        self._adopted = candidate
        self.candidates = {candidate.id: candidate}
        self._on_adopt(candidate)

    def _has_most_seeds(self, candidate: Candidate) -> bool:
        """Return whether most seeds belong to a candidate.

        A seed that has not greeted counts for the candidate if it is the address of a member.
        Otherwise it counts against the candidate until connecting to it has failed, and then not
        at all. So a dead address delays adoption, but does not prevent it.
        """
        ours, others, unknown = 0, 0, 0
        for link, cluster in self.seeds.items():
            if cluster == candidate.id:
                ours += 1
            elif cluster != _UNKNOWN:
                others += 1
            elif candidate.has(link):
                ours += 1
            elif not link.failed:
                unknown += 1
        return ours > others + unknown

    @property
    def decided(self) -> bool:
        """Whether no seed that has yet to answer could change which cluster is adopted."""
        return self._adopted is not None or all(
            cluster != _UNKNOWN or link.failed for link, cluster in self.seeds.items()
        )

    def likeliest(self) -> Candidate | None:
        """Return the candidate with the most members that have greeted, if there is any."""
        return max(self.candidates.values(), key=lambda each: len(each.greeted), default=None)

    def unidentified_seeds(self, *candidates: Candidate) -> list[Link]:
        """Return the seeds whose cluster is unknown, except the members of these candidates."""
        return [
            link
            for link, cluster in self.seeds.items()
            if cluster == _UNKNOWN and not any(each.has(link) for each in candidates)
        ]

    # --- wrong acceptors -----------------------------------------------------------------

    def refusal(self) -> PaxosKVError | None:
        """Return an error if wrong acceptors make a quorum impossible, otherwise None.

        An acceptor that does not answer may come back, so it is worth waiting for. One that belongs
        to another cluster, or has no protocol version in common with the client, is not.
        """
        if self._adopted is not None:
            return self._no_quorum_left(self._adopted)
        if not self.candidates:
            refused = {link: link.refused for link in self.seeds if link.refused}
            return _combine(refused) if len(refused) == len(self.seeds) else None
        if dispute := self.dispute():
            return dispute
        if not all(link.refused for link in self.unidentified_seeds(*self.candidates.values())):
            return None  # a member may have moved to that seed
        refusals = [self._no_quorum_left(each) for each in self.candidates.values()]
        # Keep waiting while any candidate may still reach its quorum.
        return refusals[0] if all(refusals) else None

    def _no_quorum_left(self, candidate: Candidate) -> PaxosKVError | None:
        """Return an error if the links that do not lead to wrong acceptors are not a quorum."""
        links = {each: candidate.links[each] for each in candidate.members}
        refused = {
            link: error for link in links.values() if (error := self._wrong(link, candidate))
        }
        left = [acceptor for acceptor, link in links.items() if link not in refused]
        return None if candidate.quorums.reached(left) else _combine(refused)

    def wrong_acceptor(self, link: Link) -> PaxosKVError | None:
        """Return why the acceptor on a link is not the expected member, if that is known.

        Before adoption, the expected members are those of the likeliest candidate.
        """
        return self._wrong(link, self.likeliest())

    def _wrong(self, link: Link, candidate: Candidate | None) -> PaxosKVError | None:
        # Before adoption, a seed that leads to another candidate is connected, and not refused.
        if candidate is not None and self._adopted is None:
            cluster = self.seeds.get(link, _UNKNOWN)
            if cluster not in {_UNKNOWN, candidate.id}:
                return other_cluster(cluster)
        return link.refused

    def dispute(self) -> WrongCluster | None:
        """Return an error if the seeds belong to different clusters, and none has most of them."""
        if len(self.candidates) < 2 or any(map(self._has_most_seeds, self.candidates.values())):
            return None
        if not self.decided:
            return None
        return WrongCluster(
            "the addresses belong to different clusters, and none has most of them: "
            + "; ".join(
                f"{link.addresses[0]} to {cluster.hex()}"
                for link, cluster in self.seeds.items()
                if cluster != _UNKNOWN
            )
        )


def other_cluster(cluster: bytes) -> WrongCluster:
    """Return the error for an acceptor of another cluster."""
    return WrongCluster(f"it belongs to cluster {cluster.hex()}")


def other_acceptor(expected: AcceptorId, found: AcceptorId) -> WrongCluster:
    """Return the error for an acceptor that answers at the address of another."""
    return WrongCluster(
        f"it is the address of acceptor {expected.hex()}, but {found.hex()} answers there"
    )


def _combine(refused: dict[Link, PaxosKVError]) -> PaxosKVError:
    """Combine the errors of several links into one, of the type of the first."""
    kind = type(next(iter(refused.values())))
    return kind("; ".join(f"{link.reached}: {error}" for link, error in refused.items()))
