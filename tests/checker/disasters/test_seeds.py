"""Runs disaster histories on fixed seeds, and checks that seeds alone find each planted fault."""

import pkgutil

import pytest

from tests.checker.__main__ import main
from tests.checker.disasters.histories import (
    FIRST_COMPLETE_SEED,
    FIRST_DAMAGE_SEED,
    FIRST_EXTREME_SEED,
    FIRST_PERIOD_SEED,
)
from tests.checker.disasters.planted_faults import PLANTED_FAULTS
from tests.checker.modes import MODES, plant
from tests.checker.scenario import parse_script
from tests.support.seeds import seeds

GATE_SEEDS = (125, 32, 36, 68, 120, 12)
"""Seeds that together use every recovery and every family of faults."""
COMPLETE_GATE_SEEDS = (3007, 3029, 3034, 3071, 3375)
"""Seeds that together reach all of `COVERED_FUNCTIONS`. The last seed traps a leader with the largest batch."""
COVERED_FUNCTIONS = (
    "engine.replication.raft.membership_change.VoterChanger._adopt",
    "engine.service.backups.standby.apply_journal_blocks",
    "engine.service.cold.mover.plan_drop",
    "engine.service.applying.fetching.cold_history_unavailable",
    "engine.service.snapshots.StoreSnapshots.install",
    "engine.service.snapshots.StoreSnapshots.install_source",
    "tests.checker.disasters.cluster.make_replacement",
    "tests.checker.disasters.cluster.tear_next_save",
    "tests.checker.disasters.recovery.damage_file",
    "tests.checker.disasters.recovery.kill_at_random",
    "tests.checker.disasters.runner.import_history",
    "tests.checker.shared.client.batch_from_request",
)
"""One function per fault or feature that a history can request in vain, such as a replacement without a leader."""
FINDINGS = {
    "restore-trusts-time-of-deposed-leader": (125, "books do not balance"),
    "restore-revives-overruled-decision": (120, "PostTransfers fails"),
    "restore-ends-at-common-time": (32, "recovery loses a write"),
    "groups-apart-reject-payments": (32, "write is rejected because times differ"),
    "group-starts-from-one-clock": (52, "jump on one machine's word"),
    "time-ignores-step-of-all-clocks": (36, "time stays behind correct clocks"),
    "interrupted-snapshot-is-forgotten": (3036, "uncaught exception"),
    "snapshot-keeps-old-ledger-state": (3007, "uncaught exception"),
    "replacement-trusts-clocks": (3007, "uncaught exception"),
    "restart-forgets-voters": (3029, "uncaught exception"),
    "save-commits-head-first": (3063, "journal differs from the model"),
    "restore-commits-config-first": (3046, "books do not balance"),
    "promotion-forgets-its-progress": (3071, "promote fails"),
    "restore-ends-at-damage": (3036, "CreateAccounts fails"),
    "promotion-keeps-all-of-standby": (3058, "promote fails"),
    "standby-skips-blocks": (3007, "standby stalls"),
    "backup-skips-sync": (110002, "power failure damages the archive"),
    "cold-chunks-are-not-verified": (110013, "uncaught exception"),
    "mover-forgets-cold-ids": (3077, "outcome changes"),
    "leader-ignores-cold-outage": (3034, "uncaught exception"),
    "router-repeats-cancelled-post": (3056, "account differs from its transfers"),
    "lock-stays-in-first-group": (80005, "locked period changes"),
    "restore-drops-period-lock": (90001, "locked statements change"),
    "calendar-moves-locked-days": (90012, "locked statements change"),
    "chart-moves-locked-amounts": (90009, "locked statements change"),
}
"""The first seed to try for each planted fault, and the violation. A change of timing can move it to a later seed."""
TRIED_SEEDS_MAX = 100
SEARCHED_SEEDS = (*seeds(0, 400, first=FIRST_EXTREME_SEED), *seeds(0, 400, first=FIRST_COMPLETE_SEED))


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    "seed", [*GATE_SEEDS, *seeds(0, 400, first=FIRST_EXTREME_SEED), *seeds(0, 400, first=FIRST_COMPLETE_SEED)]
)
def test_no_disaster_creates_money_loses_a_safe_write_or_stops_payments(seed: int) -> None:
    assert main(["disasters", "--seed", str(seed)]) == 0


@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(1, 100, first=FIRST_PERIOD_SEED + 1))
def test_statements_of_locked_periods_never_change(seed: int) -> None:
    assert main(["disasters", "--seed", str(seed)]) == 0


@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(1, 100, first=FIRST_DAMAGE_SEED + 13))
def test_power_failures_of_backups_and_damaged_cold_objects_lose_nothing(seed: int) -> None:
    assert main(["disasters", "--seed", str(seed)]) == 0


@pytest.mark.long
def test_faults_of_disks_and_commands_are_safe_with_every_kind_of_caller(monkeypatch: pytest.MonkeyPatch) -> None:
    called_names = set[str]()

    def watch(name: str) -> None:
        function = pkgutil.resolve_name(name)
        monkeypatch.setattr(name, lambda *values, **options: called_names.add(name) or function(*values, **options))

    for name in COVERED_FUNCTIONS:
        watch(name)
    for seed in COMPLETE_GATE_SEEDS:
        assert main(["disasters", "--seed", str(seed)]) == 0
    assert called_names == set(COVERED_FUNCTIONS)


@pytest.mark.long
@pytest.mark.full_run
@pytest.mark.parametrize("seed", [*seeds(1, 40, first=17), *seeds(1, 40, first=FIRST_COMPLETE_SEED + 7)])
@pytest.mark.parametrize("variant", ["array", "direct", "generated", "stray", "tiny"])
def test_disasters_are_safe_on_the_other_request_paths(variant: str, seed: int) -> None:
    assert main([f"{variant}-disasters", "--seed", str(seed)]) == 0


def test_printed_history_parses_to_the_same_scenario() -> None:
    for scenario in map(
        MODES["disasters"].generate, (*GATE_SEEDS, *COMPLETE_GATE_SEEDS[:-1], FIRST_PERIOD_SEED + 15, 110013)
    ):
        assert parse_script(str(scenario)) == scenario


@pytest.mark.long
@pytest.mark.full_run
@pytest.mark.parametrize("name", sorted({*PLANTED_FAULTS, *FINDINGS}))
def test_seeds_find_a_fault_only_if_it_is_planted(name: str) -> None:
    mode, (first_seed, kind) = MODES["disasters"], FINDINGS[name]
    for seed in range(first_seed, first_seed + TRIED_SEEDS_MAX):
        with plant(name):
            history = mode.check(mode.generate(seed), seed)
        if history.violation is not None and history.violation.kind == kind:
            assert mode.check(history.scenario, seed).violation is None
            return
    pytest.fail(f"no seed finds {name}")
