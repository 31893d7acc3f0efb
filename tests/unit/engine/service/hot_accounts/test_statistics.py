"""Tests the time windows of hot-account statistics and the split advice that is derived from them."""

from pathlib import Path

import msgspec
import numpy as np
import pytest

from engine.config import HotAccountsConfig, HotAccountsPolicy, parse_config
from engine.core.accounts.controls import CONTROLLED_FLAG
from engine.core.bounds import SLOTS
from engine.core.cross_group.states import Step
from engine.core.formats.records import LINKED_BIT, AccountFlag, Kind, Words
from engine.core.ledger_state import LedgerState
from engine.core.split.buckets import share_id
from engine.exit_codes import EngineStopped
from engine.service.hot_accounts.sketch import AccountActivity
from engine.service.hot_accounts.statistics import (
    HAS_HAD_LIMITS,
    NS_PER_S,
    ActivityWindow,
    HotAccountStatistics,
    SplitAdvice,
    Streak,
    advise,
    extend_streaks,
)
from tests.support.paths import ROOT

POLICY = HotAccountsConfig(share_percent_min=10, transfers_per_s_min=100, windows_min=2, accounts_max=2)
TEXT = (ROOT / "cluster.yml").read_text()


def account(number: int) -> bytes:
    return number.to_bytes(16, "little")


def counted(number: int, debits: int, credits: int = 0, crossing: int = 0) -> AccountActivity:
    return AccountActivity(account(number), debits, credits, crossing, 0)


def window(*accounts: AccountActivity, transfers: int = 10_000, seconds: int = 10) -> ActivityWindow:
    return ActivityWindow(seconds * NS_PER_S, transfers, 0, accounts)


def said(seen: ActivityWindow, windows: int = 2, *, groups: int = 2, flags: int = 0) -> list[SplitAdvice]:
    hot, flagged = ({one.account: number for one in seen.accounts} for number in (Streak(windows), flags))
    return list(advise(seen, hot, flagged, groups, POLICY))


def test_persistently_hot_account_gets_split_advice_with_a_reason() -> None:
    (advice,) = said(window(counted(1, 500, 3500, 2000)))
    assert advice.split
    assert advice.reason == (
        "split it: it takes part in 40 % of this group's transfers, 400 a second, and 50 % of them cross groups; "
        "with a bucket in every group each would run in one"
    )


def test_advice_to_split_an_account_with_a_balance_limit_warns_about_rebalancing() -> None:
    (advice,) = said(window(counted(1, 4000)), flags=AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS)
    assert advice.reason.endswith(
        "each bucket will hold a part of its money, and an underfunded bucket draws on the others"
    )


@pytest.mark.parametrize(
    ("seen", "windows", "groups", "reason"),
    [
        (
            window(counted(1, 999)),
            2,
            2,
            "it takes part in 9 % of this group's transfers, less than share_percent_min 10",
        ),
        (
            window(counted(1, 500), transfers=500),
            2,
            2,
            "it has 50 transfers a second, less than transfers_per_s_min 100",
        ),
        (
            window(counted(1, 4000)),
            1,
            2,
            "it has been hot for 1 of the 2 consecutive windows that windows_min requires",
        ),
        (window(counted(1, 4000)), 9, 1, "the cluster has one group, in which a hot account costs nothing extra"),
    ],
)
def test_advice_not_to_split_a_hot_account_includes_the_reason(
    seen: ActivityWindow, windows: int, groups: int, reason: str
) -> None:
    (advice,) = said(seen, windows, groups=groups)
    assert not advice.split
    assert advice.reason == f"leave it: {reason}"


def test_already_split_and_system_accounts_are_not_advised_to_split() -> None:
    (advice,) = said(window(counted(1, 4000)), flags=AccountFlag.BUCKET)
    assert (advice.split, advice.reason) == (False, "leave it: it is split already")
    share = AccountActivity(share_id(0, 7), 4000, 0, 4000, 0)
    (advice,) = said(window(share))
    assert not advice.split
    assert advice.reason.startswith("leave it: it is a system account")


def test_splitting_advice_covers_only_the_configured_number_of_hottest_accounts() -> None:
    found = said(window(counted(1, 4000), counted(2, 3000), counted(3, 2000)))
    assert [one.split for one in found] == [True, True, False]
    assert found[2].reason == "leave it: 2 hotter accounts of this group already reach the limit of accounts_max 2"


def test_time_window_without_transfers_yields_no_hot_accounts_and_no_split_advice() -> None:
    empty = ActivityWindow(0, 0, 0, ())
    assert extend_streaks({}, empty, POLICY) == {}
    assert said(empty) == []


class Clock:
    """Nanoseconds as the test sets them."""

    def __init__(self) -> None:
        self.now_ns = 5

    def __call__(self) -> int:
        return self.now_ns


class Leader:
    """A book of one group, whose replica may lead or not."""

    def __init__(self, policy: HotAccountsConfig) -> None:
        ledger_state = LedgerState(0)
        ledger_state.tables.slot_is_ours[:] = np.ones(SLOTS, np.bool_)
        self.leads, self.clock = True, Clock()
        self.heat = HotAccountStatistics(
            policy, lambda: ledger_state, lambda: self.leads, groups=2, clock_ns=self.clock
        )

    def apply(self, *pairs: tuple[int, int]) -> None:
        rows: Words = np.zeros((len(pairs), 16), np.uint64)
        rows[:, 2], rows[:, 4] = np.array(pairs, np.uint64).T
        rows[:, 15] = np.uint64(1 | Kind.POST << 16)
        self.heat.record_rows(rows)

    def later(self, seconds: int) -> None:
        self.clock.now_ns += seconds * NS_PER_S

    def debits(self) -> list[int]:
        return [one.debits for one in self.heat.report(10).window.accounts if one.debits]


def test_hot_account_report_uses_the_last_complete_time_window_or_the_partial_first_one() -> None:
    leader = Leader(HotAccountsConfig(window_s=10))
    leader.apply((1, 2))
    leader.later(5)
    leader.apply((1, 2))
    assert (leader.debits(), leader.heat.report(10).window.length_ns) == ([2], 5 * NS_PER_S)
    leader.later(5)
    leader.apply((3, 4))
    assert (leader.debits(), leader.heat.report(10).window.length_ns) == ([2], 10 * NS_PER_S)
    leader.later(20)
    assert (leader.debits(), leader.heat.report(10).window.length_ns) == ([1], 20 * NS_PER_S)


def test_account_in_one_leg_of_every_long_chain_is_hot() -> None:
    leader, rows = Leader(HotAccountsConfig(window_s=1, windows_min=1, transfers_per_s_min=5)), np.zeros((20, 16), "u8")
    rows[:, 15] = 1 | Kind.POST << 16
    rows[:-1, 15] |= LINKED_BIT
    for chain in range(1, 9):
        rows[:, [2, 4]] = 100 * chain + np.arange(40).reshape(20, 2)
        rows[7, 4] = 1
        leader.heat.record_rows(rows)
    leader.later(1)
    assert [advice.activity.account for advice in leader.heat.report(10).advice if advice.split] == [account(1)]


@pytest.mark.parametrize("crossing_per_s_min", [1, 0])
def test_default_policy_advises_small_merchants_but_not_equally_busy_customers(crossing_per_s_min: int) -> None:
    leader, rng = Leader(HotAccountsConfig(crossing_per_s_min=crossing_per_s_min)), np.random.default_rng(1)
    merchants, rows = np.arange(1, 61), np.zeros((120, 16), "u8")
    rows[:, 15] = 1 | Kind.POST << 16 | Step.DECIDE << 61
    for _ in range(3):
        for _ in range(12):
            rows[::2, 15] |= LINKED_BIT  # Each sale passes a fee on.
            rows[::2, 2], rows[::2, 4], rows[1::2, 2] = rng.integers(10_000, 1 << 40, 60), merchants, merchants
            rows[1::2, 4] = rng.integers(10_000, 1 << 40, 60)
            leader.heat.record_rows(rows.copy())
            rows[::2, 15] ^= LINKED_BIT
            for _ in range(3):
                rows[:, [2, 4]] = rng.integers(1000, 1200, (120, 2))
                leader.heat.record_rows(rows.copy())
        leader.later(10)
    advised = {advice.activity.account for advice in leader.heat.report(100, only_unsplit=True).advice if advice.split}
    assert advised == ({account(number) for number in range(1, 61)} if crossing_per_s_min else set())


@pytest.mark.parametrize(
    ("streak", "flags", "is_advised"),
    [
        (Streak(2, 2, 22), AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS, True),
        (Streak(2, 3, 22), 0, False),
        (Streak(2, 0, 23), 0, False),
        (Streak(2, 0, 24), HAS_HAD_LIMITS, False),
        (Streak(2, 0, 24), CONTROLLED_FLAG, False),
        (Streak(2, 0, 24), AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS, False),
        (Streak(2, 24, 0), AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS, False),
        (Streak(2, 24, 0), 0, True),
    ],
)
def test_small_account_is_advised_only_if_no_bucket_would_run_dry(streak: Streak, flags: int, is_advised: bool) -> None:
    (advice,) = advise(window(counted(1, 6, 6, 10)), {account(1): streak}, {account(1): flags}, 2, POLICY)
    assert advice.split == is_advised


def test_split_is_advised_after_enough_consecutive_hot_windows() -> None:
    leader = Leader(HotAccountsConfig(window_s=1, windows_min=2, transfers_per_s_min=1))
    splits = []
    for pairs in ([(1, 2)], [(1, 3)], [(4, 5)], [(1, 3)], [(1, 3)], [(1, 3)]):
        leader.apply(*pairs)
        leader.later(1)
        splits.append(any(one.split and one.activity.account == account(1) for one in leader.heat.report(10).advice))
    assert splits == [False, True, False, False, True, True]


def test_hot_account_counts_reset_on_loss_of_leadership() -> None:
    leader = Leader(HotAccountsConfig(window_s=10))
    leader.apply((1, 2))
    leader.leads = False
    leader.apply((1, 2))
    leader.leads = True
    leader.apply((3, 4))
    assert leader.debits() == [1]


def test_hot_account_tracking_counts_nothing_if_it_is_disabled() -> None:
    leader = Leader(HotAccountsConfig(policy=HotAccountsPolicy.OFF))
    leader.apply((1, 2))
    assert leader.debits() == []


def policy_of(line: str) -> HotAccountsConfig:
    text = TEXT.replace("policy: advise", line)
    return parse_config(text.encode(), folder=Path("/base")).hot_accounts


def test_hot_accounts_policy_parses_quoted_and_unquoted_off() -> None:
    assert policy_of("policy: advise") == HotAccountsConfig()
    assert policy_of("policy: off").policy is HotAccountsPolicy.OFF
    assert policy_of('policy: "off"').policy is HotAccountsPolicy.OFF


@pytest.mark.parametrize(
    ("line", "told"),
    [
        ("policy: on", "policy must be off, advise or automatic"),
        ("policy: always", "policy"),
        ("share_percent_min: 101", "share_percent_min must be at most 100"),
        ("accounts_max: 0", "accounts_max must be at least 1"),
        ("window_s: 100000", "window_s must be at most 3600"),
    ],
)
def test_invalid_hot_accounts_config_fails_with_one_line_naming_the_key(line: str, told: str) -> None:
    key = line.partition(":")[0]
    tree = msgspec.yaml.decode(TEXT)
    tree["hot_accounts"] = msgspec.yaml.decode(line)
    with pytest.raises(EngineStopped, match=told) as stopped:
        parse_config(msgspec.yaml.encode(tree), folder=Path("/base"))
    assert key in str(stopped.value)
    assert "\n" not in str(stopped.value)
