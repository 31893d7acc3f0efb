"""A leader changes its group's voters, one at a time (see `voters.py` for why that is safe)."""

from collections.abc import Callable, Collection
from typing import Final

from engine.replication.interface import ChangeRefused, VoterChange
from engine.replication.raft.core import RaftCore
from engine.replication.raft.identity import Membership
from engine.replication.raft.leadership_transfer import Backlog, HandOver
from engine.replication.raft.pysyncobj_log import LibraryLog
from engine.replication.raft.sender import Sender
from engine.replication.raft.voters import Electorate, Voters

CLAIM_S: Final = 5.0
"""Whoever asks for a change, and asks again within this time, is the only one to do so."""
BEHIND_RECORDS_MAX: Final = 256
"""A replica that lacks more than this gets no vote yet: its group might wait for it."""


class VoterChanger:
    """One per replica; in use while it leads."""

    def __init__(
        self,
        core: RaftCore,
        wal: LibraryLog,
        sender: Sender,
        electorate: Electorate,
        membership: Membership,
        hand_over: HandOver,
        backlog: Backlog,
        connected: Callable[[], Collection[str]],
        *,
        now: Callable[[], float],
    ) -> None:
        """`connected`: peers that are there; `now` is the monotonic clock, in seconds."""
        self._core, self._wal, self._sender, self._electorate = core, wal, sender, electorate
        self._membership, self._hand_over, self._connected, self._now = membership, hand_over, connected, now
        self._backlog, self._trouble_of = backlog, backlog.trouble_of
        self._wanted: tuple[str, ...] = ()
        self._claimed_until_s = 0.0

    def step(self, wanted: Collection[str]) -> VoterChange:
        """See `interface.ReplicatedLog.change_voters`; this replica leads."""
        names = tuple(sorted(set(wanted)))
        self._require_possible(names)
        self._wanted, self._claimed_until_s = names, self._now() + CLAIM_S
        waits_for = self._take_step(names)
        if not waits_for:
            self._claimed_until_s = 0.0
        return VoterChange(self._electorate.voters.members, waits_for)

    def _require_possible(self, wanted: tuple[str, ...]) -> None:
        if wanted != self._wanted and self._now() < self._claimed_until_s:
            words = f"somebody else is changing the replicas that vote to {', '.join(self._wanted)}"
            raise ChangeRefused(f"{words}: wait until that has ended, then look at `describe`")
        if unknown := [one for one in wanted if one not in self._electorate.named]:
            words = f"the leader, {self._electorate.replica}, has no replica {', '.join(unknown)} in its cluster.yml"
            raise ChangeRefused(f"{words}: add it there on every machine, and restart the group's replicas one by one")
        connected = set(self._connected())
        if old := sorted(one for one in connected if not self._membership.changes_voters(one)):
            raise ChangeRefused(f"{', '.join(old)} runs a version that cannot change who votes: upgrade it first")
        up = {self._electorate.replica, *connected}
        if 2 * len(up.intersection(wanted)) <= len(wanted):
            silent = ", ".join(one for one in wanted if one not in up) or "nobody"
            words = f"without {silent} no majority of {', '.join(wanted) or 'no replica'} would be up"
            raise ChangeRefused(f"{words}, and the group would stop: start them first")
        members = self._electorate.voters.members
        # Also where writes are refused already: whoever is up may be the first to have room again.
        is_worse = not self._needs_full(members) or any(one in up and one not in wanted for one in members)
        if self._needs_full(wanted) and is_worse:
            full = next(one for one in wanted if self._trouble_of(one).is_full)
            raise ChangeRefused(f"each write would need replica {full}, and {self._trouble_of(full).sentence}")

    def _needs_full(self, voters: tuple[str, ...]) -> bool:
        """Whether those that have room are no majority."""
        return 2 * sum(self._trouble_of(one).is_full for one in voters) >= len(voters)

    def _take_step(self, wanted: tuple[str, ...]) -> str:
        """Return what is waited for; nothing if all is done."""
        electorate = self._electorate
        members = electorate.voters.members
        is_over = members == wanted
        if not electorate.is_settled:
            if is_over and not electorate.voters.number:
                return ""  # nobody ever asked for another set
            if electorate.voters.term != self._core.term:
                electorate.take_over()
            electorate.tell_all(asks=True)
            return "" if electorate.is_settled and is_over else "a majority to take note of who votes"
        if is_over:
            return ""
        commit_index = self._core.commit_index
        if self._sender.quorum_index < commit_index or self._wal.term_at(commit_index) != self._core.term:
            return "a majority to have all records"
        return self._add(wanted, members) or self._remove(wanted, members)

    def _add(self, wanted: tuple[str, ...], members: tuple[str, ...]) -> str:
        """Give the next replica a vote; return what there is to wait for, if any is to get one."""
        lacking = [one for one in wanted if one not in members]
        waits_for = [self._lacks(one) for one in lacking]
        for one, reason in zip(lacking, waits_for, strict=True):
            if not reason:
                return self._adopt((*members, one))
        return waits_for[0] if waits_for else ""

    def _lacks(self, replica: str) -> str:
        """Say why a replica could not do its part in a quorum now; nothing if it could."""
        if replica == self._electorate.replica:
            return ""
        if replica not in self._connected():
            return f"{replica} to be started"
        follower, last = self._sender.followers[replica], self._core.commit_index
        if follower.learner or not follower.match_index or follower.match_index + BEHIND_RECORDS_MAX < last:
            return f"{replica} to catch up: {self._backlog.progress(replica, follower.match_index, last)}"
        return ""

    def _remove(self, wanted: tuple[str, ...], members: tuple[str, ...]) -> str:
        """Take a vote away: from a replica that is silent, if there is one, and never from the leader."""
        connected = self._connected()
        leaving = sorted((one in connected, one) for one in members if one not in wanted)
        for _, one in leaving:
            if one != self._electorate.replica:
                return self._adopt(tuple(other for other in members if other != one))
        waits_for = self._hand_over.begin(*wanted)
        return waits_for or f"another replica to lead instead of {self._electorate.replica}"

    def _adopt(self, members: tuple[str, ...]) -> str:
        members = tuple(sorted(members))
        lacking = [reason for reason in map(self._lacks, members) if reason]
        if 2 * len(lacking) >= len(members):
            return lacking[0]
        voters = self._electorate.voters
        self._electorate.adopt(Voters(self._core.term, voters.number + 1, members))
        self._electorate.tell_all(asks=True)
        return "a majority to take note of who votes"
