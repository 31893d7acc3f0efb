"""Reads that need no record: a majority says that this replica still leads (ReadIndex, Ongaro's thesis §6.4).

What is committed is noted when somebody asks. Then voters get a heartbeat and, right behind it on the same connection,
a question whose answer brings its number back. A voter that has seen a later term says so before it answers. So once a
majority has answered, nobody else led until then, and what was noted is all that anybody was told.
"""

from collections.abc import Callable
from typing import NamedTuple

from engine.replication.interface import Proposed
from engine.replication.raft.core import RaftCore
from engine.replication.raft.peer_clocks import Clocks
from engine.replication.raft.pysyncobj_log import LibraryLog
from engine.replication.raft.sender import Sender
from engine.replication.raft.voters import Electorate


class Confirmed(NamedTuple):
    """A round that is over."""

    log_index: int
    callbacks: tuple[Proposed, ...]


class _Round(NamedTuple):
    """All who wait for one answer."""

    log_index: int
    """What was committed when the last of them asked."""
    callbacks: tuple[Proposed, ...]
    numbers: set[int]
    """Of the questions."""
    confirmed: set[str]
    """The voters that have answered one."""
    asked_at_s: float


class Confirming:
    """One per replica; in use while it leads. One round at a time: whoever comes meanwhile goes with the next."""

    def __init__(
        self,
        core: RaftCore,
        wal: LibraryLog,
        sender: Sender,
        clocks: Clocks,
        electorate: Electorate,
        now: Callable[[], float],
    ) -> None:
        """Nobody waits yet."""
        self._core, self._wal, self._sender, self._clocks = core, wal, sender, clocks
        self._electorate, self._now = electorate, now
        self._round: _Round | None = None

    @property
    def is_busy(self) -> bool:
        """Whether a round is under way."""
        return self._round is not None

    def can_begin(self) -> bool:
        """Whether something of this term is committed, and enough voters can be asked."""
        commit_index = self._core.commit_index
        if commit_index < self._wal.base_index or self._wal.term_at(commit_index) != self._core.term:
            return False
        return self._electorate.may_campaign and self._electorate.is_majority(1 + len(self._askable()))

    def begin(self, callbacks: tuple[Proposed, ...]) -> None:
        """Ask the quicker voters first, as for a single record."""
        self._round = _Round(self._core.commit_index, callbacks, set(), set(), self._now())
        first = [peer for peer in self._askable() if peer in self._sender.quick_voters]
        self._ask(first if self._electorate.is_majority(1 + len(first)) else self._askable())

    def step(self) -> None:
        """Once a tick: ask again, and everybody, if a round was under way at the last one and still lacks answers."""
        one = self._round
        if one is not None and one.asked_at_s < self._now() and not self._is_confirmed(one):
            self._ask(self._askable())

    def answered(self, peer: str, number: int) -> None:
        """A peer brought the number of a question back."""
        if self._round is not None and number in self._round.numbers:
            self._round.confirmed.add(peer)

    def take_confirmed(self, applied_index: int) -> Confirmed | None:
        """Return a round once it is over, and all up to its log index is handed over."""
        one = self._round
        if one is None or applied_index < one.log_index or not self._is_confirmed(one):
            return None
        self._round = None
        return Confirmed(one.log_index, one.callbacks)

    def give_up(self) -> tuple[Proposed, ...]:
        """This replica no longer leads; return who waited."""
        one, self._round = self._round, None
        return () if one is None else one.callbacks

    def _is_confirmed(self, one: _Round) -> bool:
        return self._electorate.is_majority(1 + len(one.confirmed.intersection(self._electorate.others)))

    def _askable(self) -> list[str]:
        """Return the voters that know the question. One that came back without its memory is no voter, and says so with
        its first ack: before that, nobody is."""
        others = self._electorate.others
        return [peer for peer in others if self._sender.has_heard_voter(peer) and self._clocks.can_ask(peer)]

    def _ask(self, peers: list[str]) -> None:
        for peer in peers:
            self._sender.send_heartbeat(peer)
            number = self._clocks.ask(peer, apart=True)
            if self._round is not None and number is not None:
                self._round.numbers.add(number)
