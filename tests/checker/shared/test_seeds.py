"""Runs the checker with shared batches, and checks that its seeds reach runs, joined records and chains in rounds."""

from collections import Counter
from unittest import mock

import pytest

from engine.core.cross_group.rounds.table import CARRIER, LEG_COUNT, Carrier
from engine.service.pipeline import leader
from router.posting import rounds
from tests.checker.modes import MODES
from tests.checker.runner import check
from tests.checker.scenario import parse_script
from tests.checker.shared.schedules import generate_scenario

pytestmark = pytest.mark.long

SEEDS_MAX = 12
"""The test stops after the first few seeds that reach the coverage, so a change in timing only makes it longer."""
COVERAGE_MIN = Counter(joined_record=40, posted_chain=100, left_chain=10, divided_array=3)
DELAYED_FINAL_STEP = """
groups 2
unique-ids
shared
account bank0 home=0
account shop0 home=0 limit=debits
account ann0 home=0
post bank0 shop0 10 id=in-shop0
post bank0 ann0 500 id=in-ann0
account bank1 home=1
account shop1 home=1
account ann1 home=1
account bob1 home=1
post bank1 shop1 500 id=in-shop1
post bank1 ann1 500 id=in-ann1
post shop0 bank0 4 id=t0
| post bank0 shop0 7 id=t24
| post shop0 ann1 7 id=t24 @other
"""
"""The first post is in doubt until the last one commits, and its batch has another transfer that is decided at once."""


def count_chains_in_rounds(monkeypatch):
    """Return a counter of the chains that rounds ended or handed back, and of the rounds that handed back a part."""
    counts, collect_ended = Counter(), rounds.collect_ended

    def count(entries, start, end):
        ended_rows, left = ended = collect_ended(entries, start, end)
        chains, transaction = set(), start
        while transaction < end:
            if entries[transaction, CARRIER] == Carrier.STEPS and entries[transaction, LEG_COUNT] > 1:
                chains.add(transaction)
            transaction += int(entries[transaction, LEG_COUNT])
        left_count = len(chains.intersection(left.tolist()))
        counts.update(posted_chain=len(chains.intersection(ended_rows.tolist())), left_chain=left_count)
        counts.update(divided_array=0 < left_count < len(chains))
        return ended

    monkeypatch.setattr(rounds, "collect_ended", count)
    return counts


def test_shared_posts_and_chains_fit_one_serial_order(monkeypatch: pytest.MonkeyPatch) -> None:
    counts = count_chains_in_rounds(monkeypatch)
    monkeypatch.setattr(leader, "join_runs", join_runs := mock.Mock(wraps=leader.join_runs))
    for seed in range(1, SEEDS_MAX + 1):
        assert check(generate_scenario(seed), seed).violation is None, f"seed {seed}"
        counts["joined_record"] = join_runs.call_count
        if counts >= COVERAGE_MIN:
            break
    assert not COVERAGE_MIN - counts


@pytest.mark.parametrize("seed", [104, 105])
def test_shared_chain_that_meets_a_cutover_gets_one_outcome_on_its_retry(seed: int) -> None:
    mode = MODES["generated-shared"]
    assert mode.check(mode.generate(seed), seed).violation is None


def test_shared_post_needs_no_retry_if_another_router_delays_the_final_step_that_blocks_it() -> None:
    assert MODES["generated-shared"].check(parse_script(DELAYED_FINAL_STEP), 2).violation is None


def test_scenario_round_trips_through_its_script() -> None:
    scenario = generate_scenario(1)
    assert scenario.is_shared and parse_script(str(scenario)) == scenario
