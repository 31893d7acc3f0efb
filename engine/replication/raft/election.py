"""Decides when to campaign, using pre-vote to protect a live leader and disconnects to detect a dead one.

PySyncObj campaigns as soon as its timer expires, and each campaign raises the term. A partitioned replica would then
depose a healthy leader when it reconnects. Here the timer only triggers a `PreVoteRequest` (Ongaro's thesis §9.6),
which changes no state. A peer refuses it if it has a live leader or a more up-to-date log. PySyncObj may campaign only
after a quorum has granted the request. A later term in a response is adopted, so that a replica cannot keep requesting
votes for an outdated term.
"""

from collections.abc import Callable
from typing import Final, Protocol

from engine.replication.raft.core import Punctuality
from engine.replication.raft.settings import RaftSettings
from engine.replication.raft.voters import Electorate
from engine.replication.transport.messages import AnyMessage, PreVote, PreVoteRequest

ORPHAN_CAMPAIGN_FRACTION: Final = 0.3
"""Fraction of an election timeout that a follower waits after the connection to its leader breaks.

A broken connection usually means that the leader's process has died.
"""
OLDER_FIRST_S: Final = 1.0
"""How long a replica delays its campaign so that a connected voter of an older release can become leader.

An older leader logs only records that older replicas can read, so the upgrade can still be rolled back.
"""
OUTRUN_S_MAX: Final = 1.0
"""How long a replica with a large apply backlog delays its campaign in favor of a peer that could serve sooner.

The delay is limited because that peer may be missing records and unable to win. If the lagging replica wins, it
transfers leadership later (see `leadership_transfer`).
"""
LONG_AGO_S: Final = -1e18


class Elector(Protocol):
    """The subset of `core.RaftCore` that `Election` uses."""

    patience: float

    @property
    def term(self) -> int: ...  # noqa: D102
    @property
    def is_leader(self) -> bool: ...  # noqa: D102
    @property
    def leader(self) -> str | None: ...  # noqa: D102
    @property
    def handing_over(self) -> bool: ...  # noqa: D102
    @property
    def campaign_due(self) -> bool: ...  # noqa: D102
    def forget_leader(self) -> None: ...  # noqa: D102
    def wait_before_campaign(self, seconds: float) -> None: ...  # noqa: D102
    def campaign_within(self, seconds: float) -> None: ...  # noqa: D102
    def campaign_at_next_tick(self) -> None: ...  # noqa: D102
    def random_timeout_s(self) -> float: ...  # noqa: D102
    def adopt_term(self, term: int) -> None: ...  # noqa: D102


class Election:
    """Runs the pre-vote protocol and decides when PySyncObj may start a real campaign."""

    def __init__(
        self,
        core: Elector,
        electorate: Electorate,
        settings: RaftSettings,
        *,
        may_vote: Callable[[], bool],
        older_are_up: Callable[[], bool],
        is_outrun: Callable[[str | None], bool],
        last_record: Callable[[], tuple[int, int]],
        send: Callable[[str, AnyMessage], None],
        now: Callable[[], float],
    ) -> None:
        """Store the callbacks that decide whether this replica should campaign.

        `older_are_up()` returns whether a voter of an older release is connected. `is_outrun(last_leader)` returns
        whether any other voter could start serving much sooner than this replica. `last_record()` returns the newest
        record's (term, index), which is the order in which Raft compares logs.
        """
        self._core = core
        self._electorate = electorate
        self._settings = settings
        self._may_vote, self._older_are_up, self._is_outrun = may_vote, older_are_up, is_outrun
        self._last_record = last_record
        self._send = send
        self._now = now
        self._punctuality = Punctuality(settings.election_s_min, settings.election_s_max)
        self._round = 0
        self._granted: set[str] = set()
        self._cleared = False
        self._led_last: str | None = None
        self._leader_heard_at_s = LONG_AGO_S
        self._leaderless_since_s: float | None = None
        """When the election timer first expired after the last leader message, or None if it has not expired."""

    def before_tick(self) -> bool:
        """Run the pre-vote if it is due, and return whether PySyncObj may campaign during this tick.

        A campaign requires a quorum of pre-votes or a leadership transfer.
        """
        if not self._core.campaign_due:
            return False
        self._led_last = self._core.leader or self._led_last
        self._core.forget_leader()
        if not (self._may_vote() and self._electorate.may_campaign):
            self._core.wait_before_campaign(self._core.random_timeout_s())
            return False
        if not (self._core.handing_over or self._cleared):
            if self._lets_others_lead():
                self._core.wait_before_campaign(self._core.random_timeout_s())
            else:
                self._ask()
        return self._core.handing_over or self._cleared

    def after_tick(self) -> None:
        """Discard the pre-vote result, which is valid for only one campaign."""
        self._cleared = False

    def leader_heard(self, term: int) -> None:
        """Record a message from the leader of the current term."""
        self._leader_heard_at_s = now_s = self._now()
        self._punctuality.heard(term, now_s)
        self._core.patience = self._punctuality.patience
        self._leaderless_since_s = None
        self._cleared = False

    def leader_lost(self) -> None:
        """Handle a broken connection to the leader: start a pre-vote soon, and stop refusing those of peers."""
        self._leader_heard_at_s = LONG_AGO_S
        self._core.campaign_within(self._core.random_timeout_s() / self._core.patience * ORPHAN_CAMPAIGN_FRACTION)

    def asked(self, peer: str, request: PreVoteRequest) -> PreVote:
        """Return the response to a peer's pre-vote request."""
        granted = (
            self._may_vote()
            and request.term > self._core.term
            and not self._core.is_leader
            and not self._leader_is_alive()
            and (request.last_term, request.last_index) >= self._last_record()
            and self._electorate.trusts(peer)
        )
        return PreVote(self._core.term, request.round, granted)

    def answered(self, peer: str, answer: PreVote) -> None:
        """Count a pre-vote of the current round, and campaign once a quorum including this replica has granted it."""
        if answer.term > self._core.term:
            self._core.adopt_term(answer.term)
        elif answer.granted and answer.round == self._round and not self._core.is_leader:
            if peer in self._electorate.others:
                self._granted.add(peer)
            self._campaign_with_quorum()

    def _ask(self) -> None:
        self._round += 1
        self._granted.clear()
        self._core.wait_before_campaign(self._core.random_timeout_s())
        last_term, last_index = self._last_record()
        for peer in self._electorate.others:
            self._send(peer, PreVoteRequest(self._core.term + 1, self._round, last_index, last_term))
        self._campaign_with_quorum()

    def _campaign_with_quorum(self) -> None:
        if not self._cleared and self._electorate.is_majority(len(self._granted) + 1):
            self._cleared = True
            self._core.campaign_at_next_tick()

    def _lets_others_lead(self) -> bool:
        now_s = self._now()
        if self._leaderless_since_s is None:
            self._leaderless_since_s = now_s
        leaderless_s = now_s - self._leaderless_since_s
        if leaderless_s < OLDER_FIRST_S and self._older_are_up():
            return True
        return leaderless_s < OUTRUN_S_MAX and self._is_outrun(self._led_last)

    def _leader_is_alive(self) -> bool:
        alive_s = self._settings.election_s_min * self._core.patience
        return self._core.leader is not None and self._now() - self._leader_heard_at_s < alive_s
