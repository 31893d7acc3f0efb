"""Tests that the heavy-hitter sketch is bounded, deterministic and accurate for frequently used accounts."""

from collections import Counter

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from engine.core.bounds import SLOTS
from engine.core.cross_group.states import Step
from engine.core.formats.records import Kind, Words
from engine.core.placement import compute_account_slot
from engine.service.hot_accounts.sketch import COUNTERS_MAX, ROWS_COUNTED_MAX, HeavyHitterSketch

SEED = 77
ALL_OURS = np.ones(SLOTS, np.bool_)


def account(number: int) -> bytes:
    return number.to_bytes(16, "little")


def rows_of(pairs: list[tuple[int, int]], kind: Kind = Kind.POST, step: Step = Step.NONE) -> Words:
    rows = np.zeros((len(pairs), 16), np.uint64)
    if pairs:
        rows[:, 2], rows[:, 4] = np.array(pairs, np.uint64).T
    rows[:, 15] = np.uint64(1 | kind << 16 | step << 61)
    return rows


def noted(*batches: Words, counters_max: int = COUNTERS_MAX) -> HeavyHitterSketch:
    sketch = HeavyHitterSketch(counters_max)
    for rows in batches:
        sketch.count_rows(rows, ALL_OURS, SEED)
    return sketch


pairs = st.lists(st.tuples(st.integers(1, 300), st.integers(1, 300)), max_size=ROWS_COUNTED_MAX)


@pytest.mark.long
@given(st.lists(pairs, max_size=20), st.integers(4, 64))
def test_sketch_never_overcounts_and_undercounts_within_its_error_bound(
    batches: list[list[tuple[int, int]]], counters_max: int
) -> None:
    sketch = noted(*map(rows_of, batches), counters_max=counters_max)
    truth = Counter(account(one) for batch in batches for pair in batch for one in pair)
    entries = sum(truth.values())
    for one in sketch.top(counters_max):
        assert one.entries <= truth[one.account] <= one.entries + one.missed_max
    told = {one.account for one in sketch.top(counters_max)}
    assert all(one in told for one, count in truth.items() if count > 2 * entries / counters_max)
    assert sketch.transfers == entries // 2


def test_sketch_memory_is_constant_for_any_number_of_accounts() -> None:
    rng = np.random.default_rng(1)
    sketch = HeavyHitterSketch()
    before = sketch.nbytes
    for _ in range(200):
        sketch.count_rows(rows_of(list(map(tuple, rng.integers(1, 1 << 40, (100, 2)).tolist()))), ALL_OURS, SEED)
    assert sketch.nbytes == before < 150_000
    assert len(sketch.top(1 << 20)) <= COUNTERS_MAX


@pytest.mark.long
def test_sketch_estimates_hot_account_debits_and_credits_in_large_records() -> None:
    rng = np.random.default_rng(2)
    sketch = HeavyHitterSketch()
    for _ in range(100):
        cold = rng.integers(1000, 100_000, (1024, 2))
        cold[::2, 1] = 1  # half of all transfers credit account 1: every other row, a rhythm
        cold[rng.random(1024) < 0.1, 0] = 2
        sketch.count_rows(rows_of(list(map(tuple, cold.tolist()))), ALL_OURS, SEED)
    first, second = sketch.top(2)
    assert (first.account, second.account) == (account(1), account(2))
    assert sketch.transfers == pytest.approx(100 * 1024, rel=0.01)
    assert first.credits == pytest.approx(51_200, rel=0.1)
    assert second.debits == pytest.approx(10_240, rel=0.2)
    assert first.debits == second.credits == 0


def test_hot_account_sketch_gives_the_same_top_accounts_for_the_same_input() -> None:
    rng = np.random.default_rng(3)
    batches = [rows_of(list(map(tuple, rng.zipf(1.3, (1000, 2)).clip(1, 1 << 40).tolist()))) for _ in range(20)]
    assert noted(*batches).top(50) == noted(*batches).top(50)


def test_sketch_counts_only_local_accounts_and_tracks_cross_group_transfers() -> None:
    ours = ALL_OURS.copy()
    ours[compute_account_slot(account(2), SEED)] = False
    sketch = HeavyHitterSketch()
    sketch.count_rows(rows_of([(1, 2), (1, 3), (2, 1)], step=Step.RESERVE), ours, SEED)
    first, second = sketch.top(5)
    assert (first.account, first.debits, first.credits, first.cross_group) == (account(1), 2, 1, 3)
    assert (second.account, second.credits, second.cross_group) == (account(3), 1, 1)  # Its chain crosses.
    assert (sketch.transfers, sketch.cross_group_transfers) == (3, 3)
    sketch.count_rows(rows_of([(1, 2)]), ours, SEED)  # in one group: account 2 is split, and has a bucket here
    assert (sketch.transfers, sketch.cross_group_transfers) == (4, 3)


@pytest.mark.parametrize(
    ("step", "counted"),
    [(Step.NONE, 1), (Step.RESERVE, 1), (Step.DECIDE, 1), (Step.COMMIT, 0), (Step.HOLD, 0), (Step.RELEASE, 0)],
)
def test_hot_account_statistics_count_a_cross_group_transfer_only_in_its_first_phase(step: Step, counted: int) -> None:
    assert noted(rows_of([(1, 2)], step=step)).transfers == counted


@pytest.mark.parametrize("kind", [Kind.CREATE_ACCOUNT, Kind.UPDATE_ACCOUNT, Kind.EXPIRE, Kind.SETTINGS])
def test_hot_account_statistics_ignore_journal_rows_that_are_not_transfers(kind: Kind) -> None:
    assert noted(rows_of([(1, 2)], kind)).transfers == 0


def test_clear_resets_all_sketch_counts() -> None:
    sketch = noted(rows_of([(1, 2)]))
    sketch.clear()
    assert (sketch.top(5), sketch.transfers) == ((), 0)
    sketch.count_rows(rows_of([(3, 4)]), ALL_OURS, SEED)
    assert [one.entries for one in sketch.top(5)] == [1, 1]
