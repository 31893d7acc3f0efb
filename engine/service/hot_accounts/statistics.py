"""Collects one group's hot-account statistics while this replica leads.

They are updated and read on the apply thread.
"""

import math
import time
from collections.abc import Callable, Collection, Mapping
from itertools import takewhile
from typing import Final, NamedTuple

import numpy as np

from engine.config import HotAccountsConfig, HotAccountsPolicy
from engine.core.accounts.controls import has_controls
from engine.core.formats.records import ACCOUNT_DTYPE, AccountFlag, Words
from engine.core.ledger_state import LedgerState
from engine.core.split.buckets import is_internal_id
from engine.formatting import NS_PER_S
from engine.reading.split_advice import SPLIT_OBJECTION
from engine.service.hot_accounts.sketch import COUNTERS_MAX, MANY_COUNTERS_MAX, AccountActivity, HeavyHitterSketch

# Measurement windows.

WINDOW_ACCOUNTS_MAX: Final = 100
"""Maximum number of accounts reported per measurement window.

About this many can each take part in one percent of the transfers.
"""
HOT_ACCOUNTS_MAX: Final = 20
"""The number of accounts that can each take part in a tenth of the transfers."""


class ActivityWindow(NamedTuple):
    """The transfer activity that a group's leader measured in one time window.

    The counts are estimates (see `engine.service.hot_accounts.sketch`).
    """

    length_ns: int
    transfers: int
    """The number of transfers that involved an account of this group."""
    cross_group: int
    """The number of transfers that also involved an account of another group."""
    accounts: tuple[AccountActivity, ...]
    """The busiest accounts, in descending order of their number of debits and credits."""
    linked_legs: int = 0
    """The number of transfers that another leg of their chain follows."""

    def share_percent(self, activity: AccountActivity) -> int:
        """Return the whole percentage of the window's transfers in which an account took part.

        A chain counts as one of those transfers, because a single leg on a hot account makes the whole chain cross.
        """
        return min(100, 100 * activity.entries // max(1, self.transfers - self.linked_legs)) if self.transfers else 0

    def per_s(self, count: int) -> int:
        """Convert a count in this window to a rate per second."""
        return count * NS_PER_S // self.length_ns if self.length_ns else 0


def read_window(sketch: HeavyHitterSketch, length_ns: int) -> ActivityWindow:
    """Return the current counts of the heavy-hitters sketch as the activity of a time window that lasted
    `length_ns`.
    """
    return ActivityWindow(
        length_ns, sketch.transfers, sketch.cross_group_transfers, sketch.top(COUNTERS_MAX), sketch.linked_legs
    )


# Split advice: pure functions that apply the `hot_accounts` section of cluster.yml to a window, and explain the
# result.
#
# A split helps if many of an account's transfers cross groups, or if one group carries load that several could share.
# Its cost is that each bucket of a limited account holds only part of the funds, and that a balance read must sum the
# buckets. In a cluster with one group a split gains nothing, because a serial log has no lock contention.
#
# A hot account is advised whatever its traffic. A smaller account is advised only if its traffic is one-sided, like a
# merchant's, because splitting customers would make their payments draw on other groups.

BALANCE_LIMIT_FLAGS: Final = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS | AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS
HAS_HAD_LIMITS: Final = 1 << 16
"""A bit above all account flags, for an account that has had velocity limits, which a split would rule out."""
HAS_TESTED_CODE: Final = 1 << 17
"""A further bit, for an account whose code conditions test (`engine.service.hot_accounts.tested_codes`)."""
ONE_SIDED_SAMPLES_MIN: Final = 24
OTHER_SIDE_DIVISOR: Final = 12
"""Traffic is one-sided if at most a twelfth goes the other way. Even traffic passes once in about 50,000 streaks."""


class SplitAdvice(NamedTuple):
    """The recommendation on whether to split one account."""

    activity: AccountActivity
    split: bool
    """Whether the policy recommends splitting the account."""
    reason: str
    """One sentence that explains the recommendation."""


class Streak(NamedTuple):
    """An account's activity in the consecutive windows in which it was hot or kept crossing groups."""

    windows: int = 0
    sent_samples: int = 0
    received_samples: int = 0


def extend_streaks(
    streaks: Mapping[bytes, Streak], window: ActivityWindow, policy: HotAccountsConfig
) -> dict[bytes, Streak]:
    """Return the streaks after a window has ended. An account that is no longer busy has none."""
    return {
        activity.account: Streak(
            streak.windows + 1,
            streak.sent_samples + activity.sent_samples,
            streak.received_samples + activity.received_samples,
        )
        for activity in takewhile(lambda activity: _may_be_busy(activity, window, policy), window.accounts)
        if _keeps_crossing(activity, window, policy) or _reason_not_hot(activity, window, policy) is None
        for streak in [streaks.get(activity.account, Streak())]
    }


def advise(
    window: ActivityWindow,
    streaks: Mapping[bytes, Streak],
    flags: Mapping[bytes, int],
    groups: int,
    policy: HotAccountsConfig,
) -> tuple[SplitAdvice, ...]:
    """Return a split recommendation for each account in the window.

    `streaks` includes this window. `flags` gives each account's `AccountFlag` bits, `HAS_HAD_LIMITS` and
    `HAS_TESTED_CODE`. `groups` is the number of groups in the cluster.
    """
    recommendations, split_count = list[SplitAdvice](), 0
    for activity in window.accounts:
        account_flags, streak = flags.get(activity.account, 0), streaks.get(activity.account, Streak())
        is_shared = _keeps_crossing(activity, window, policy) and _is_one_sided(streak, account_flags)
        objection = (
            (None if is_shared else _reason_not_hot(activity, window, policy))
            or _reason_single_group(groups)
            or _reason_not_splittable(activity.account, account_flags)
            or _reason_too_recent(streak.windows, policy)
            or _reason_limit_reached(split_count, policy)
        )
        reason = (
            f"leave it: {objection}"
            if objection
            else _reason_to_split(activity, window, bool(account_flags & BALANCE_LIMIT_FLAGS))
        )
        recommendations.append(SplitAdvice(activity, objection is None, reason))
        split_count += objection is None
    return tuple(recommendations)


def _may_be_busy(activity: AccountActivity, window: ActivityWindow, policy: HotAccountsConfig) -> bool:
    return window.per_s(activity.entries) >= min(policy.transfers_per_s_min, policy.crossing_per_s_min or math.inf)


def _keeps_crossing(activity: AccountActivity, window: ActivityWindow, policy: HotAccountsConfig) -> bool:
    return 0 < policy.crossing_per_s_min <= window.per_s(activity.cross_group)


def _is_one_sided(streak: Streak, flags: int) -> bool:
    """Return whether money flows through an account in a direction in which none of its buckets can run dry."""
    samples = streak.sent_samples + streak.received_samples
    if samples < ONE_SIDED_SAMPLES_MIN or flags & HAS_HAD_LIMITS or has_controls(flags):
        return False
    receives = streak.sent_samples * OTHER_SIDE_DIVISOR <= samples
    sends = streak.received_samples * OTHER_SIDE_DIVISOR <= samples
    return (receives and not flags & AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS) or (
        sends and not flags & AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS
    )


def _reason_not_hot(activity: AccountActivity, window: ActivityWindow, policy: HotAccountsConfig) -> str | None:
    share, rate = window.share_percent(activity), window.per_s(activity.entries)
    if share < policy.share_percent_min:
        share_min = policy.share_percent_min
        return f"it takes part in {share} % of this group's transfers, less than share_percent_min {share_min}"
    if rate < policy.transfers_per_s_min:
        return f"it has {rate} transfers a second, less than transfers_per_s_min {policy.transfers_per_s_min}"
    return None


def _reason_single_group(groups: int) -> str | None:
    return "the cluster has one group, in which a hot account costs nothing extra" if groups < 2 else None


def _reason_not_splittable(account: bytes, flags: int) -> str | None:
    if is_internal_id(account):
        return "it is a system account, which moves money between the buckets of a split account"
    if flags & AccountFlag.BUCKET:
        return "it is split already"
    if flags & HAS_TESTED_CODE:
        return SPLIT_OBJECTION
    return None


def _reason_too_recent(windows: int, policy: HotAccountsConfig) -> str | None:
    if windows >= policy.windows_min:
        return None
    return f"it has been hot for {windows} of the {policy.windows_min} consecutive windows that windows_min requires"


def _reason_limit_reached(split: int, policy: HotAccountsConfig) -> str | None:
    if split < policy.accounts_max:
        return None
    return f"{split} hotter accounts of this group already reach the limit of accounts_max {policy.accounts_max}"


def _reason_to_split(activity: AccountActivity, window: ActivityWindow, has_balance_limit: bool) -> str:
    share, rate = window.share_percent(activity), window.per_s(activity.entries)
    cross_group_share = 100 * activity.cross_group // activity.entries
    money = (
        "; each bucket will hold a part of its money, and an underfunded bucket draws on the others"
        if has_balance_limit
        else ""
    )
    return (
        f"split it: it takes part in {share} % of this group's transfers, {rate} a second, and "
        f"{cross_group_share} % of them cross groups; with a bucket in every group each would run in one{money}"
    )


BUFFERED_ROWS_MAX: Final = 64
"""Number of journal rows that are buffered before they are counted, so that counting does not add latency to every
small log record.
"""


class HotAccountReport(NamedTuple):
    """Hot-account statistics and split advice for the last complete time window, or for the current one if none is
    complete yet.
    """

    window: ActivityWindow
    advice: tuple[SplitAdvice, ...]
    """Whether to split each of the busiest accounts, in the order of `window.accounts`."""
    codes: Mapping[bytes, int]
    """The code of each of those accounts that exists."""
    tested_codes: list[int]
    """The codes that conditions have tested in this group, in ascending order."""


class HotAccountStatistics:
    """Measures account activity in consecutive windows while this replica leads. Use it only on the apply thread."""

    def __init__(
        self,
        policy: HotAccountsConfig,
        ledger_state: Callable[[], LedgerState],
        is_leader: Callable[[], bool],
        *,
        groups: int,
        list_tested_codes: Callable[[], Collection[int]] = tuple,
        clock_ns: Callable[[], int] = time.monotonic_ns,
    ) -> None:
        """Create idle statistics.

        Counting starts with the first record that is applied while `is_leader` returns true. `groups` is the number of
        groups in the cluster.
        """
        self.policy, self._ledger_state, self._is_leader, self.groups = policy, ledger_state, is_leader, groups
        self._list_tested_codes, self._clock_ns = list_tested_codes, clock_ns
        self._sketch = self._create_sketch()
        self._buffered: list[Words] = []
        self._buffered_rows = 0
        self._window_start_ns: int | None = None
        """The start of the current window, or None while this replica is not counting."""
        self._last_window: ActivityWindow | None = None
        self._streaks: dict[bytes, Streak] = {}

    @property
    def is_on(self) -> bool:
        """Whether cluster.yml enables the measurement of hot accounts."""
        return self.policy.policy is not HotAccountsPolicy.OFF

    def record_rows(self, rows: Words) -> None:
        """Add the transfers in one log record's journal rows to the hot-account statistics."""
        if not self.is_on or not self._update_window():
            return
        if len(rows) < BUFFERED_ROWS_MAX:
            rows = rows.copy()
        self._buffered.append(rows)
        self._buffered_rows += len(rows)
        if self._buffered_rows >= BUFFERED_ROWS_MAX:
            self._flush_buffer()

    def report(self, accounts_max: int, *, only_unsplit: bool = False) -> HotAccountReport:
        """Return the statistics and advice for the `accounts_max` hottest accounts.

        With `only_unsplit`, one-sided accounts overtake all but the hottest, so that busy customers cannot hide them.
        """
        window = (self._update_window() and self._last_window) or self._current_window()
        tested_codes = sorted(self._list_tested_codes())
        flags, codes = self._read_flags_and_codes(window, tested_codes)
        omitted_flags = int(AccountFlag.BUCKET) if only_unsplit else 0
        accounts = tuple(activity for activity in window.accounts if not flags.get(activity.account, 0) & omitted_flags)
        if only_unsplit:

            def is_proven(account: bytes) -> bool:
                streak, bits = self._streaks.get(account), flags.get(account, 0)
                return streak is not None and not bits & HAS_TESTED_CODE and _is_one_sided(streak, bits)

            head, tail = accounts[:HOT_ACCOUNTS_MAX], accounts[HOT_ACCOUNTS_MAX:]
            accounts = (*head, *sorted(tail, key=lambda activity: not is_proven(activity.account)))
        reported_window = window._replace(accounts=accounts[: min(accounts_max, WINDOW_ACCOUNTS_MAX)])
        return HotAccountReport(
            reported_window,
            advise(reported_window, self._streaks, flags, self.groups, self.policy),
            codes,
            tested_codes,
        )

    def _update_window(self) -> bool:
        """Advance the measurement window, and return whether this replica is the leader.

        On a leader, this starts the first window or closes a window that has ended. On a follower, it discards all
        counts.
        """
        if not self._is_leader():
            if self._window_start_ns is not None:
                self._buffered, self._buffered_rows = [], 0
                self._sketch.clear()
                self._window_start_ns, self._last_window, self._streaks = None, None, {}
            return False
        now_ns = self._clock_ns()
        if self._window_start_ns is None:
            self._window_start_ns = now_ns
        elif now_ns - self._window_start_ns >= self.policy.window_s * NS_PER_S:
            self._close_window(now_ns - self._window_start_ns)
            self._window_start_ns = now_ns
        return True

    def _flush_buffer(self) -> None:
        """Count the buffered journal rows in the heavy-hitters sketch, and empty the buffer."""
        ledger_state = self._ledger_state()
        for rows in self._buffered:
            self._sketch.count_rows(
                rows, ledger_state.tables.slot_is_ours, ledger_state.hash_seed, ledger_state.placement_hash
            )
        self._buffered, self._buffered_rows = [], 0

    def _close_window(self, length_ns: int) -> None:
        self._flush_buffer()
        self._last_window = read_window(self._sketch, length_ns)
        self._sketch = self._create_sketch()
        self._streaks = extend_streaks(self._streaks, self._last_window, self.policy)

    def _create_sketch(self) -> HeavyHitterSketch:
        return HeavyHitterSketch(MANY_COUNTERS_MAX if self.groups > 1 else COUNTERS_MAX)

    def _current_window(self) -> ActivityWindow:
        """Return the account activity of the measurement window that is still in progress."""
        start_ns = self._clock_ns() if self._window_start_ns is None else self._window_start_ns
        self._flush_buffer()
        return read_window(self._sketch, self._clock_ns() - start_ns)

    def _read_flags_and_codes(
        self, window: ActivityWindow, tested_codes: list[int]
    ) -> tuple[dict[bytes, int], dict[bytes, int]]:
        ledger_state = self._ledger_state()
        ids = np.frombuffer(bytearray().join(activity.account for activity in window.accounts), np.uint64)
        rows = ledger_state.find_accounts(ids.reshape(-1, 2))
        accounts = ledger_state.account_rows()[rows[rows >= 0]].view(ACCOUNT_DTYPE).ravel()
        flags = accounts["flags"].astype(np.int64) | np.where(accounts["partner"], HAS_HAD_LIMITS, 0)
        flags |= np.where(np.isin(accounts["code"], tested_codes), HAS_TESTED_CODE, 0)
        found_ids, codes = accounts["id"].tolist(), accounts["code"].tolist()
        return dict(zip(found_ids, flags.tolist(), strict=True)), dict(zip(found_ids, codes, strict=True))
