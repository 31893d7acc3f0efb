"""Hot-account statistics of one group: fed on the apply thread with what is applied while this replica leads, and read
there.
"""

import time
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from engine.config import HotAccountsConfig, HotAccountsPolicy
from engine.core.ledger_state import Book
from engine.core.records import AccountFlag, Words
from engine.core.split.buckets import is_internal_id
from engine.service.hot_accounts.sketch import Counted, Sketch

# Windows of hot-account statistics: what was counted from one moment to another.

ACCOUNTS_TOLD_MAX: Final = 100
"""Accounts of one window that are kept: as many as can have a share of one per cent each, or close to it."""
NS_PER_S: Final = 10**9


class Window(NamedTuple):
    """What a group's leader counted from one moment to another. Estimates, see `engine.service.hot_accounts.sketch`."""

    length_ns: int
    transfers: int
    """Transfers with an account of this group."""
    crossing: int
    """Of those, the ones with an account of another group, too."""
    accounts: tuple[Counted, ...]
    """Most entries first."""

    def share_percent(self, counted: Counted) -> int:
        """Return an account's share of the transfers, whole per cent: an account has one entry in a transfer."""
        return 100 * counted.entries // self.transfers if self.transfers else 0

    def per_s(self, count: int) -> int:
        """Return what a count in this window makes in a second."""
        return count * NS_PER_S // self.length_ns if self.length_ns else 0


def read_window(sketch: Sketch, length_ns: int) -> Window:
    """Return what the sketch has."""
    return Window(length_ns, sketch.transfers, sketch.crossing, sketch.top(ACCOUNTS_TOLD_MAX))


# Which hot accounts to split, and why, in words: `hot_accounts` of cluster.yml applied to a window. Pure.
#
# A split pays where many transfers of an account cross groups, or where one group bears what several could. It costs:
# each bucket of a limited account holds only a part of its money, and a balance is a sum. Within one group it gains
# nothing, since a serial log has no locks to wait for.

LIMITED: Final = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS | AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS


class Advice(NamedTuple):
    """About one account."""

    counted: Counted
    split: bool
    """Whether the policy would have it split."""
    reason: str
    """One sentence."""


def hot_accounts(window: Window, policy: HotAccountsConfig) -> list[bytes]:
    """Return the accounts with the share and the rate that the policy names, hottest first: at most
    2 × 100 / `share_percent_min`, since a transfer has two accounts."""
    return [one.account for one in window.accounts if _why_cool(one, window, policy) is None]


def advise(
    window: Window, windows_hot: Mapping[bytes, int], flags: Mapping[bytes, int], groups: int, policy: HotAccountsConfig
) -> tuple[Advice, ...]:
    """Say of each account of the window whether to split it.

    `windows_hot` says for how many windows on end, this one included, an account was hot; `flags` has the accounts'
    `AccountFlag`s; `groups` is how many groups the cluster has.
    """
    said: list[Advice] = []
    for one in window.accounts:
        has = flags.get(one.account, 0)
        why_not = (
            _why_cool(one, window, policy)
            or _why_useless(groups)
            or _why_done(one.account, has)
            or _why_not_yet(windows_hot.get(one.account, 0), policy)
            or _why_too_many(sum(advice.split for advice in said), policy)
        )
        reason = f"leave it: {why_not}" if why_not else _why_split(one, window, bool(has & LIMITED))
        said.append(Advice(one, why_not is None, reason))
    return tuple(said)


def _why_cool(one: Counted, window: Window, policy: HotAccountsConfig) -> str | None:
    share, rate = window.share_percent(one), window.per_s(one.entries)
    if share < policy.share_percent_min:
        least = policy.share_percent_min
        return f"it takes part in {share} % of this group's transfers, less than share_percent_min {least}"
    if rate < policy.transfers_per_s_min:
        return f"it has {rate} transfers a second, less than transfers_per_s_min {policy.transfers_per_s_min}"
    return None


def _why_useless(groups: int) -> str | None:
    return "the cluster has one group, in which a hot account costs nothing extra" if groups < 2 else None


def _why_done(account: bytes, flags: int) -> str | None:
    if is_internal_id(account):
        return "it is the engine's own, and moves money between the buckets of a split account"
    return "it is split already" if flags & AccountFlag.BUCKET else None


def _why_not_yet(windows: int, policy: HotAccountsConfig) -> str | None:
    if windows >= policy.windows_min:
        return None
    return f"it has been hot for {windows} of the {policy.windows_min} windows on end that windows_min asks for"


def _why_too_many(split: int, policy: HotAccountsConfig) -> str | None:
    if split < policy.accounts_max:
        return None
    return f"{split} hotter accounts of this group are as many as accounts_max {policy.accounts_max} allows"


def _why_split(one: Counted, window: Window, limited: bool) -> str:
    share, rate = window.share_percent(one), window.per_s(one.entries)
    crossing = 100 * one.crossing // one.entries
    money = "; each bucket will hold a part of its money, and a short one pulls from the others" if limited else ""
    return (
        f"split it: it takes part in {share} % of this group's transfers, {rate} a second, and {crossing} % of them "
        f"cross groups; with a bucket in every group each would run in one{money}"
    )


TOGETHER_ROWS: Final = 64
"""Rows of small records are put aside, and counted so many at a time: somebody may wait for what comes after."""


class Report(NamedTuple):
    """What the last full window says; before there is one, what was counted so far."""

    window: Window
    advice: tuple[Advice, ...]
    """One for each account of the window, in its order."""


class HotAccountStatistics:
    """On the apply thread only."""

    def __init__(
        self,
        policy: HotAccountsConfig,
        book: Callable[[], Book],
        is_leader: Callable[[], bool],
        *,
        groups: int,
        clock_ns: Callable[[], int] = time.monotonic_ns,
    ) -> None:
        """Count nothing before the first record that is applied while `is_leader`; `groups` is how many there are."""
        self.policy, self._book, self._is_leader, self.groups = policy, book, is_leader, groups
        self._clock_ns = clock_ns
        self._sketch = Sketch()
        self._aside: list[Words] = []
        self._aside_rows = 0
        self._began_ns: int | None = None
        """None: not counting."""
        self._last: Window | None = None
        self._windows_hot: dict[bytes, int] = {}

    @property
    def is_on(self) -> bool:
        """Whether anything is measured."""
        return self.policy.policy is not HotAccountsPolicy.OFF

    def note(self, rows: Words) -> None:
        """Count the journal rows of one log record."""
        if not self.is_on or not self._counts():
            return
        if len(rows) < TOGETHER_ROWS:
            rows = rows.copy()
        self._aside.append(rows)
        self._aside_rows += len(rows)
        if self._aside_rows >= TOGETHER_ROWS:
            self._count()

    def report(self, accounts_max: int) -> Report:
        """Tell about the `accounts_max` hottest accounts."""
        window = (self._counts() and self._last) or self._running()
        shown = window._replace(accounts=window.accounts[:accounts_max])
        return Report(shown, advise(shown, self._windows_hot, self._flags(shown), self.groups, self.policy))

    def _counts(self) -> bool:
        """Whether this replica leads; begins to count, closes windows that are over, or forgets what it counted."""
        if not self._is_leader():
            if self._began_ns is not None:
                self._aside, self._aside_rows = [], 0
                self._sketch.clear()
                self._began_ns, self._last, self._windows_hot = None, None, {}
            return False
        now_ns = self._clock_ns()
        if self._began_ns is None:
            self._began_ns = now_ns
        elif now_ns - self._began_ns >= self.policy.window_s * NS_PER_S:
            self._close(now_ns - self._began_ns)
            self._began_ns = now_ns
        return True

    def _count(self) -> None:
        """Count what was put aside."""
        book = self._book()
        for rows in self._aside:
            self._sketch.note(rows, book.tables.slot_is_ours, book.hash_seed, book.placement_hash)
        self._aside, self._aside_rows = [], 0

    def _close(self, length_ns: int) -> None:
        self._count()
        self._last = read_window(self._sketch, length_ns)
        self._sketch.clear()
        before = self._windows_hot
        self._windows_hot = {one: before.get(one, 0) + 1 for one in hot_accounts(self._last, self.policy)}

    def _running(self) -> Window:
        """Return the window that is not over yet."""
        began_ns = self._clock_ns() if self._began_ns is None else self._began_ns
        self._count()
        return read_window(self._sketch, self._clock_ns() - began_ns)

    def _flags(self, window: Window) -> dict[bytes, int]:
        found = ((one.account, self._book().account(one.account)) for one in window.accounts)
        return {account: int(row["flags"][0]) for account, row in found if row is not None}
