"""Tracks which replicas of a group are voters, and lets that set change while the group runs.

Every replica in `cluster.yml` receives all records, but only **voters** elect leaders and count towards a quorum.
Voters are added or removed one at a time, so that any old majority overlaps any new majority. The voter set is not
stored in the log. Each replica durably stores the newest set that it has received and uses it immediately. Sets are
ordered by the term of the leader that created them, and then by their number.

* A replica votes only for a candidate whose set is at least as new as its own.
* A leader creates the next set only after a majority of the current set has stored that set in the leader's term and
  has every committed record (`membership_change.py`).

A set created by a deposed leader therefore cannot win an election after a later leader has created one.
"""

from collections.abc import Callable, Collection
from functools import lru_cache
from typing import Final, NamedTuple

import msgspec
from crc32c import crc32c

from engine.exit_codes import EngineStopped, ExitCode
from engine.replication.raft.identity import CHECKSUM_BYTES, IdentityStorage, Membership, ReplicaIdentity
from engine.replication.transport.messages import VoterAnnouncement
from engine.replication.transport.transport import Transport

VOTERS_FILE: Final = "voters"


class VoterSet(msgspec.Struct, array_like=True, frozen=True):
    """A versioned set of voters, as stored in the `voters` file."""

    term: int
    """The Raft term of the leader that created or reissued this set of voting replicas."""
    number: int
    """The number of membership changes so far, or 0 for the group's initial voters."""
    members: tuple[str, ...]
    """The voters' replica ids in ascending order."""

    @property
    def version(self) -> tuple[int, int]:
        """The (term, number) pair by which voter sets are ordered. A higher pair is newer."""
        return self.term, self.number


class _PeerVoterReport(NamedTuple):
    """The voter set version that a peer last reported, and the peer's term at that time."""

    version: tuple[int, int]
    term: int


def read_voters(storage: IdentityStorage, identity: ReplicaIdentity) -> VoterSet | None:
    """Return the voter set stored in a folder, or None if the folder is new.

    Releases without membership changes wrote no voter file. For their folders, the file is created from this replica
    and all its known peers.
    """
    data = storage.read_file(VOTERS_FILE)
    if data is not None:
        body = data[CHECKSUM_BYTES:]
        if crc32c(body) == int.from_bytes(data[:CHECKSUM_BYTES], "little"):
            return msgspec.msgpack.decode(body, type=VoterSet)
        message = "the file that names the group's voters is damaged: replace this replica, or restore its folder"
        raise EngineStopped(ExitCode.DATA_DAMAGED, message)
    if not identity.voter:
        return None
    voters = VoterSet(0, 0, tuple(sorted({identity.replica, *identity.peers})))
    write_voters(storage, voters)
    return voters


def write_voters(storage: IdentityStorage, voters: VoterSet) -> None:
    """Durably store the voter set with a checksum."""
    body = msgspec.msgpack.encode(voters)
    storage.replace_file(VOTERS_FILE, crc32c(body).to_bytes(CHECKSUM_BYTES, "little") + body)


@lru_cache(64)
def _list_others(members: tuple[str, ...], replica: str) -> tuple[str, ...]:
    return tuple(voter for voter in members if voter != replica)


class VoterRegistry:
    """Holds the current voter set, persists changes to it and exchanges it with peers."""

    def __init__(
        self,
        storage: IdentityStorage,
        membership: Membership,
        transport: Transport,
        voters: VoterSet | None,
        configured_replicas: Collection[str],
        term: Callable[[], int],
    ) -> None:
        """Start from the stored set of voting replicas (`voters`, from `read_voters`).

        `configured_replicas` lists the replicas in cluster.yml, and `term()` returns this replica's Raft term.
        """
        self._storage, self._membership, self._transport, self._term = storage, membership, transport, term
        self._voters, self.configured_replicas = voters, tuple(sorted(configured_replicas))
        self.replica = membership.identity.replica
        self._peer_reports: dict[str, _PeerVoterReport] = {}
        self._listeners: list[Callable[[], None]] = []

    @property
    def voters(self) -> VoterSet:
        """The newest known voter set. During bootstrap, this is all configured replicas."""
        return self._voters or VoterSet(0, 0, self.configured_replicas)

    @property
    def other_voters(self) -> tuple[str, ...]:
        """The voters other than this replica."""
        return _list_others(self.voters.members, self.replica)

    @property
    def may_campaign(self) -> bool:
        """Whether this replica may stand for election: it is in the voter set and is not a non-voting learner."""
        return self._membership.voter and self.replica in self.voters.members

    @property
    def is_known(self) -> bool:
        """Whether this replica knows the voters, because it took part in the bootstrap or received the set from
        a peer.
        """
        return self._voters is not None or self._membership.voter

    def is_majority(self, count: int) -> bool:
        """Return whether `count` voters form a majority."""
        return 2 * count > len(self.voters.members)

    def on_change(self, listener: Callable[[], None]) -> None:
        """Register a callback that runs whenever a voter set is adopted."""
        self._listeners.append(listener)

    def begin_term(self) -> None:
        """After an election, reissue the voter set under the new term if the group's voters have ever changed.

        This supersedes sets that earlier leaders distributed only partly.
        """
        if self.voters.number:
            self.reissue()

    def reissue(self) -> None:
        """Reissue the current voter set under this leader's term."""
        self.adopt(msgspec.structs.replace(self.voters, term=self._term()))

    def adopt(self, voters: VoterSet) -> None:
        """Persist, use and broadcast `voters` if it is newer than the current set."""
        if not self.is_known or voters.version > self.voters.version:
            write_voters(self._storage, voters)
            self._voters = voters
            for listener in self._listeners:
                listener()
            self.broadcast_voters()

    # Exchanging voter sets with peers.

    def send_voters(self, peer: str, *, asks: bool = False) -> None:
        """Send the current voter set to a peer. With `asks`, request the peer's set in return."""
        voters = self.voters if self.is_known else VoterSet(0, 0, ())
        self._transport.send(
            peer, VoterAnnouncement(self._term(), voters.term, voters.number, list(voters.members), asks)
        )

    def broadcast_voters(self, *, asks: bool = False) -> None:
        """Send the current voter set to all connected peers."""
        for peer in list(self._transport.peers()):
            self.send_voters(peer, asks=asks)

    def handle_voters(self, peer: str, message: VoterAnnouncement) -> None:
        """Adopt a peer's voter set if it is newer, and respond if the peer requested that or has an older set."""
        voters = VoterSet(message.made_in, message.number, tuple(message.members))
        if voters.members:  # a new folder reports an empty set
            self._peer_reports[peer] = _PeerVoterReport(voters.version, message.term)
            self.adopt(voters)
        if message.asks or voters.version < self.voters.version:
            self.send_voters(peer)

    def forget(self, peer: str) -> None:
        """Forget which voter set a peer reported, after it connects or disconnects.

        The peer may return with a different data folder.
        """
        self._peer_reports.pop(peer, None)

    def has_current_voters(self, candidate: str) -> bool:
        """Return whether a candidate's voter set is at least as new as this replica's.

        If not, send it the newer set.
        """
        report = self._peer_reports.get(candidate)
        is_trusted = (report.version if report else (0, 0)) >= self.voters.version
        if not is_trusted:
            self.send_voters(candidate, asks=True)
        return is_trusted

    @property
    def is_settled(self) -> bool:
        """Whether a majority has confirmed the current voter set in this replica's term."""
        term, version = self._term(), self.voters.version
        confirming_voters = [
            voter for voter in self.other_voters if self._peer_reports.get(voter) == _PeerVoterReport(version, term)
        ]
        return version[0] == term and self.is_majority(len(confirming_voters) + 1)
