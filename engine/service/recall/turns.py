"""Tracks the turns, seals and debts that the recalls of other groups impose on this leader.

**Turns.** Two groups that each need 60 of 100 could take the money from each other forever. Each round therefore has a
ticket, and a leader delays its response to a later round until its own round has ended. This is the mutual exclusion of
Ricart and Agrawala, carried by the reads that a round makes anyway. The delay is bounded, because a round may be
waiting for an unavailable group.

One case depends on turns for correctness. On a side without a limit, no bucket's balance keeps two groups from
balancing the same money. A round's mark is therefore exact only if the round was *exclusive*: during its last reading
no leader reported itself as busy, and this leader let no other round go first. Two rounds cannot both be exclusive,
because each would have had to respond to the other before it began its own last reading. Clocks affect only fairness.

**Seals.** A sealed bucket holds back new transfers, so that two readings agree. It ends with its round or lease.

**Debts.** FORCE can make a bucket negative. Its leader then notifies the others, which recall before they spend. A
notice never expires, because the debt stays unpaid while its group is unavailable. A new leader reads the other groups'
buckets before it spends.
"""

import asyncio
from collections.abc import Collection, Iterable
from typing import Final

TURN_S_MAX: Final = 0.5
"""The age up to which a round delays the later rounds of other groups."""
SEAL_S_MAX: Final = 1.0
"""How long a seal lasts after the last request for it."""

Ticket = tuple[int, int]
"""The time at which a round began, in nanoseconds UTC, and its group. The lower ticket goes first."""


class Turn:
    """One running round of this leader, as other groups see it."""

    def __init__(self, ticket: Ticket, accounts: Collection[bytes], *, is_judging: bool) -> None:
        loop = asyncio.get_running_loop()
        self.ticket, self.accounts, self.is_judging = ticket, frozenset(accounts), is_judging
        self.yields_at_s = loop.time() + TURN_S_MAX
        self.has_yielded = False
        """Whether another group's judging round was let through since this round's last reading began."""
        self.has_marks = False
        """Whether the round has finished reading, so that its marks may be on their way to the log."""
        self.ended: asyncio.Future[None] = loop.create_future()


class Leases:
    """Accounts for which other groups have made a request that lasts until it is withdrawn or expires."""

    def __init__(self, duration_s: float) -> None:
        self._duration_s = duration_s
        self._leases: dict[tuple[bytes, int], tuple[asyncio.TimerHandle, asyncio.Future[None]]] = {}

    def __bool__(self) -> bool:
        """Return whether any lease is running."""
        return bool(self._leases)

    @property
    def accounts(self) -> set[bytes]:
        """The accounts that have a running lease."""
        return {account for account, _ in self._leases}

    def renew(self, accounts: Iterable[bytes], group: int) -> None:
        """Start or extend the leases of a group."""
        loop = asyncio.get_running_loop()
        for account in accounts:
            if lease := self._leases.get((account, group)):
                lease[0].cancel()
            timer = loop.call_later(self._duration_s, self.end, [account], group)
            self._leases[account, group] = timer, lease[1] if lease else loop.create_future()

    def end(self, accounts: Iterable[bytes], group: int) -> None:
        """End the leases of a group."""
        for account in accounts:
            if lease := self._leases.pop((account, group), None):
                lease[0].cancel()
                lease[1].set_result(None)

    async def wait_until_ended(self, accounts: Collection[bytes], timeout_s: float) -> None:
        """Wait for the leases that these accounts have now. Later leases do not extend the wait."""
        if endings := [ended for (account, _), (_, ended) in self._leases.items() if account in accounts]:
            await asyncio.wait(endings, timeout=max(0.0, timeout_s))


class Debts:
    """The buckets of other groups that are known to be negative."""

    def __init__(self) -> None:
        self.notice_count = 0
        self._notices: dict[tuple[bytes, int], tuple[int, int]] = {}
        """The ticket of the latest notice and its number, by account and group."""

    def __bool__(self) -> bool:
        """Return whether any debt is known."""
        return bool(self._notices)

    @property
    def accounts(self) -> set[bytes]:
        """The accounts that have a negative bucket."""
        return {account for account, _ in self._notices}

    def add_notice(self, account: bytes, group: int, is_owing: bool, ticket_ns: int) -> None:
        """Record whether a group's round has reported a debt. A delayed request of an earlier round ends no debt."""
        known_ticket_ns, _ = self._notices.get((account, group), (0, 0))
        if is_owing:
            self.notice_count += 1
            self._notices[account, group] = max(ticket_ns, known_ticket_ns), self.notice_count
        elif ticket_ns > known_ticket_ns:
            self._notices.pop((account, group), None)

    def add_reading(self, account: bytes, group: int, is_owing: bool, notice_count: int) -> None:
        """Record whether a reading has shown a debt. `notice_count` is from before the reading began."""
        if is_owing:
            self.add_notice(account, group, True, 0)
        elif self._notices.get((account, group), (0, 0))[1] <= notice_count:
            self._notices.pop((account, group), None)


class Turns:
    """The running rounds of this leader, and the seals and debts that concern its buckets."""

    def __init__(self) -> None:
        self.running = set[Turn]()
        self.seals, self.debts = Leases(SEAL_S_MAX), Debts()

    async def admit(self, ticket: Ticket, accounts: Collection[bytes], *, is_judging: bool) -> bool:
        """Delay another group's round behind this leader's earlier rounds, and return whether this leader is busy.

        A round that finds a leader busy may still take its money, but is not exclusive.
        """
        loop = asyncio.get_running_loop()
        for turn in self._list_conflicts(accounts):
            if (turn.has_marks or turn.ticket < ticket) and (remaining_s := turn.yields_at_s - loop.time()) > 0:
                await asyncio.wait([turn.ended], timeout=remaining_s)
        rivals = [turn for turn in self._list_conflicts(accounts) if turn.is_judging and is_judging]
        if any(turn.has_marks or turn.ticket < ticket for turn in rivals):
            return True
        for turn in rivals:
            turn.has_yielded = True
        return False

    def _list_conflicts(self, accounts: Collection[bytes]) -> list[Turn]:
        return sorted(
            (turn for turn in self.running if not turn.accounts.isdisjoint(accounts)), key=lambda turn: turn.ticket
        )
