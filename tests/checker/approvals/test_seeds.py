"""Runs disaster histories with proposals on fixed seeds, and checks that seeds alone find each planted fault."""

import pytest

from tests.checker.__main__ import main
from tests.checker.approvals.controls import FIRST_CONTROL_SEED
from tests.checker.approvals.customers import FIRST_ERASURE_SEED
from tests.checker.approvals.office import COUNTS, KINDS
from tests.checker.approvals.planted_faults import PLANTED_FAULTS
from tests.checker.disasters.histories import FIRST_COMPLETE_SEED, FIRST_PERIOD_SEED
from tests.checker.modes import MODES, plant
from tests.checker.scenario import parse_script
from tests.support.seeds import seeds

pytestmark = pytest.mark.long

MODE = MODES["approvals-disasters"]
TRIED_SEEDS_MAX = 30
VIOLATIONS = {
    "proposer-approves-itself": "proposal runs without its approval",
    "approval-ignores-its-digest": "proposal runs without its approval",
    "routers-forget-approved-proposals": "approved proposal never ends",
    "second-run-takes-new-ids": "proposal runs twice",
    "restore-drops-proposals": "proposal is lost",
    "restore-revives-a-revoked-grant": "proposal runs twice",
}
ERASURE_VIOLATIONS = {
    "redaction-destroys-no-key": "key outlasts its redaction",
    "merge-keeps-destroyed-keys": "key outlasts its redaction",
    "proposal-is-logged-plain": "proposal outlasts its erasure",
}
CONTROL_VIOLATIONS = {
    "threshold-limits-each-transfer": "request above its threshold needs no approval",
    "rename-needs-no-approval": "ledger is renamed without approval",
    "lost-key-is-awaited": "proposal without its key does not end",
}
ERASURE_SEED = FIRST_ERASURE_SEED + 14
"""A short history with a restore."""
PAYMENTS = [f"post ann bob 1 id=t{number}\nwait 1" for number in range(16)]
FIRST_GROUP_IS_LOST = "\n".join(
    [
        *("replicas 1,1", "account ann home=1", "account bob home=1"),
        *(*PAYMENTS[:8], "archive wait", *PAYMENTS[8:]),
        *("lose 0 none", "archive wait", "recover restore 1"),
    ]
)
"""A history in which the first group's backup ends with open proposals, whose effects the other group has."""


def test_no_proposal_runs_twice_or_without_its_approval():
    COUNTS.clear()
    assert main(["approvals-disasters", "--seed", "1"]) == 0
    kinds = "transfers", "new_accounts", "marked runs", "marked non-runs", "dry runs", "rejections with a reason"
    assert all(COUNTS[kind] for kind in kinds), COUNTS


def test_proposals_are_safe_while_their_customers_are_erased():
    COUNTS.clear()
    assert main(["approvals-disasters", "--seed", str(ERASURE_SEED)]) == 0
    assert COUNTS["erased and rejected"]


def test_thresholds_renames_and_lost_keys_follow_their_rules_after_a_restore():
    COUNTS.clear()
    assert MODE.check(parse_script(FIRST_GROUP_IS_LOST), FIRST_CONTROL_SEED).violation is None
    assert all(COUNTS[kind] for kind in ("above a threshold", "within a threshold", "renames", "lost keys")), COUNTS


@pytest.mark.parametrize("seed", seeds(1, 20, first=3))
def test_a_restore_of_an_early_first_group_repeats_no_change_of_roles(seed):
    assert MODE.check(parse_script(FIRST_GROUP_IS_LOST), seed).violation is None


@pytest.mark.full_run
def test_every_kind_of_command_is_proposed_under_disasters():
    COUNTS.clear()
    for mode, seed in (("disasters", 80005), ("disasters", FIRST_COMPLETE_SEED + 7), ("payments-disasters", 3)):
        assert main([f"approvals-{mode}", "--seed", str(seed)]) == 0
    assert all(COUNTS[kind] for kind in KINDS.values())


@pytest.mark.full_run
@pytest.mark.parametrize("mode", ["approvals-disasters", "approvals-payments-disasters"])
@pytest.mark.parametrize(
    "seed",
    [
        *seeds(0, 100, first=FIRST_COMPLETE_SEED),
        *seeds(0, 30, first=FIRST_PERIOD_SEED),
        *seeds(0, 30, first=FIRST_ERASURE_SEED + 1),
        *seeds(0, 10, first=FIRST_CONTROL_SEED),
    ],
)
def test_proposals_are_safe_on_further_seeds(mode, seed):
    assert main([mode, "--seed", str(seed)]) == 0


@pytest.mark.full_run
@pytest.mark.parametrize("name", PLANTED_FAULTS)
def test_seeds_find_a_fault_only_if_it_is_planted(name):
    first_seed = ERASURE_SEED if name in ERASURE_VIOLATIONS else 1
    first_seed = FIRST_CONTROL_SEED if name in CONTROL_VIOLATIONS else first_seed
    for seed in range(first_seed, first_seed + TRIED_SEEDS_MAX):
        scenario = (
            parse_script(FIRST_GROUP_IS_LOST)
            if "revives" in name or name in CONTROL_VIOLATIONS
            else MODE.generate(seed)
        )
        with plant(name):
            violation = MODE.check(scenario, seed).violation
        if violation is not None and violation.kind == (VIOLATIONS | ERASURE_VIOLATIONS | CONTROL_VIOLATIONS)[name]:
            assert MODE.check(scenario, seed).violation is None
            return
    pytest.fail(f"no seed finds {name}")
