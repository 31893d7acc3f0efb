"""Runs the lifecycle checker on fixed seeds, and checks that seeds alone find each planted fault."""

from collections import Counter
from dataclasses import replace

import pytest

from chaos.generator.features import FIRST_CONTROL_SEED, FIRST_LOCK_SEED
from engine.core.cross_group.runs.request import decode_runs
from engine.core.cross_group.runs.results import RunResults
from engine.core.formats.log_record import decode_log_record
from tests.checker.__main__ import main
from tests.checker.lifecycle.deployment import Deployment
from tests.checker.lifecycle.histories import (
    FIRST_ANNOTATION_SEED,
    draw_seed_features,
    generate_scenario,
)
from tests.checker.lifecycle.imports import select_imported
from tests.checker.lifecycle.planted_faults import PLANTED_FAULTS
from tests.checker.lifecycle.runner import find_violation
from tests.checker.modes import plant
from tests.checker.scenario import parse_script
from tests.support.seeds import seeds as list_seeds

FINDING_SEEDS = {
    "deposed-leader-serves-reads": ("wrong ", (1, 9, 24)),
    "recall-covers-64-accounts": ("PostTransfers fails", (426,)),
    "long-chain-is-rejected-across-groups": ("CHAIN_TOO_LONG", (2477,)),
    "indebted-account-pays-in-batch": ("wrong result", (370, 747)),
    "adjustment-event-lacks-change": ("wrong ADJUST event", (3,)),
    "search-ignores-moved-accounts": ("PLACED_ELSEWHERE", (611,)),
    "new-group-overtakes-its-source": ("mirror", (93, 44)),
    "lock-stays-in-first-group": ("wrong result", (80_005, 80_006)),
    "promotion-ignores-cold-history": ("promote fails", (5,)),
    "restore-keeps-dependent-closing": ("ACCOUNT_NOT_EMPTY", (170,)),
    "released-plan-has-no-outcome": ("PostTransfers fails", (40,)),
    "lookup-misses-foreign-adjustment": ("negative amount", (887, 1024)),
    "annotation-stays-in-coordinator": ("(annotations)", (40_002, 40_005)),
    "reads-show-redacted-texts": ("(request)", (40_002,)),
}
"""For each planted fault, a part of its report and the seeds that find it."""
QUICK_SEEDS = (4, 18, 39)
LONG_SEEDS = sorted({60, 385, 400}.union(*(seeds for _, seeds in FINDING_SEEDS.values())))
"""The seeds that found faults, and seeds with large batches."""


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    "seed",
    [*QUICK_SEEDS, *(pytest.param(seed, marks=[pytest.mark.long, pytest.mark.extra_seed]) for seed in LONG_SEEDS)],
)
def test_randomized_histories_produce_the_responses_and_events_of_the_reference_model(seed):
    assert main(["lifecycle", "--seed", str(seed)]) == 0


@pytest.mark.long
@pytest.mark.parametrize("seed", list_seeds(6, 60, first=FIRST_CONTROL_SEED + 1))
def test_every_response_and_event_matches_the_model_with_account_controls(seed):
    assert main(["lifecycle", "--seed", str(seed)]) == 0


@pytest.mark.long
@pytest.mark.parametrize(
    "seed", [20_003, 20_030, *(pytest.param(seed, marks=pytest.mark.extra_seed) for seed in (20_005, 20_008, 20_018))]
)
def test_every_response_and_event_matches_the_model_after_an_import(seed):
    assert any(
        isinstance(item, tuple) and item[1:] for item in select_imported(list(generate_scenario(seed).commands()))
    )
    assert main(["lifecycle", "--seed", str(seed)]) == 0


@pytest.mark.long
@pytest.mark.parametrize("seed", [FIRST_ANNOTATION_SEED + 4, *list_seeds(1, 40, first=FIRST_ANNOTATION_SEED + 5)])
def test_every_response_and_event_matches_the_model_with_annotations_and_redactions(seed):
    assert main(["lifecycle", "--seed", str(seed)]) == 0


@pytest.mark.long
@pytest.mark.parametrize("seed", list_seeds(2, 6, first=FIRST_LOCK_SEED + 1))
def test_every_response_and_event_matches_the_model_with_period_locks(seed):
    assert main(["lifecycle", "--seed", str(seed)]) == 0


@pytest.mark.long
@pytest.mark.full_run
@pytest.mark.parametrize("name", PLANTED_FAULTS)
def test_randomized_model_checker_detects_each_injected_bug_with_known_seeds(name):
    report, seeds = FINDING_SEEDS[name]
    scenarios = {seed: replace(generate_scenario(seed), limits=()) for seed in seeds}
    with plant(name):
        # A fault that needs a certain timing gets further runs of the same histories, with other message delays.
        violations = (find_violation(scenarios[seed], seed + offset) for offset in range(4) for seed in seeds)
        violation = next(filter(None, violations), None)
    assert report in str(violation)


@pytest.mark.long
def test_model_checker_seeds_cover_settled_and_skipped_transfers_of_cross_group_batches(monkeypatch):
    counts = Counter()

    def count_runs(_cluster, _process, _machine, committed, results):
        if isinstance(results, RunResults):
            record = decode_log_record(committed.record)
            counts.update(settled=decode_runs(record.rows, record.extra).settled_count, skipped=len(results.skipped))

    monkeypatch.setattr(Deployment, "watched", count_runs)
    for seed in (seed for seed in range(13, 40) if "bulk" in draw_seed_features(seed).enabled):
        assert find_violation(generate_scenario(seed), seed) is None
        if counts["settled"] and counts["skipped"]:
            return
    pytest.fail(f"the seeds do not exercise runs: {counts}")


def test_model_checker_history_round_trips_through_its_text_format():
    for history in map(generate_scenario, (*range(1, 6), 20_003, FIRST_LOCK_SEED)):
        assert parse_script(str(history)) == history


@pytest.mark.long
@pytest.mark.full_run
def test_model_checker_shrinks_a_failing_history_to_the_relevant_operations(tmp_path, capsys):
    script = tmp_path / "script.txt"
    lines = [
        "groups 1",
        "account a",
        "account b",
        "reserve a b 1 id=h",
        "post a b 1 id=other",
        "adjust a b 2 id=t of=h",
    ]
    script.write_text("\n".join(lines))
    assert main(["lifecycle", "--script", str(script), "--plant", "adjustment-event-lacks-change", "--minimize"]) == 1
    assert capsys.readouterr().out.splitlines()[:-3] == [line for line in lines if "other" not in line]


@pytest.mark.long
def test_transfer_id_conflict_between_two_coordinator_groups_emits_no_event():
    script = """
        groups 3
        account a home=0
        account b home=1
        account c home=2
        post a b 1 id=t
        post a c 1 id=t
    """
    assert find_violation(parse_script(script), seed=1) is None


@pytest.mark.long
def test_recovery_may_refuse_a_surviving_prepare_whose_reservations_were_lost():
    script = """
        groups 3
        account a home=0
        account b home=1
        account c home=2
        account fund home=2
        backup
        reserve fund a 13 id=h1
        reserve fund c 4 id=h2
        commit fund a all id=t1 of=h1 + commit fund c 2 id=t2 of=h2 + post fund b 4 id=t3
        promote 2
    """
    assert find_violation(parse_script(script), seed=1) is None
