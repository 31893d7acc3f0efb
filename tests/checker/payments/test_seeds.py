"""Runs the modes with whole payments on fixed seeds, and checks that seeds alone find the past faults of payments."""

import pytest

from postingengine import Flag
from tests.checker.__main__ import main
from tests.checker.modes import MODES, plant
from tests.checker.payments.commands import ALL, PostPayments
from tests.checker.scenario import parse_script
from tests.support.seeds import seeds

FINDING_SEEDS = {
    "commit-fills-legs-in-their-order": (374, "must give the destinations"),
    "balancing-divides-the-stated-amount": (336, "does not divide the amount that it has moved"),
    "open-plans-are-ignored": (2, "plan stays open"),
    "plans-are-not-stored": (133, "conflicts with its own attempt"),
    "retry-ignores-its-first-attempt": (70, "request is late"),
    "request-overtakes-one-without-outcome": (261, "must be posted"),
    "prevention-releases-one-leg": (8, "must not leave 20 reserved"),
    "hold-misses-its-prevention": (35, "outcome of a prevented hold"),
    "extension-covers-one-source": (141, "must extend every source"),
    "leg-id-names-every-destination": (105, "must be rejected"),
    "routers-finish-no-plans": (45, "plan stays open"),
    "partial-commit-omits-the-fixed-fee": (317, "must divide the amount of loan"),
    "refund-returns-kept-fees": (35, "must have the destinations pay the kept fees"),
    "read-omits-the-fees-of-a-destination": (239, "payment fits no serial order"),
}
"""A seed that finds each fault, and a part of its violation."""


def test_seeds_generate_every_kind_of_payment_and_their_scripts_replay_them() -> None:
    scenarios = [MODES["payments"].generate(seed) for seed in range(1, 61)]
    assert [parse_script(str(scenario)) for scenario in scenarios] == scenarios
    commands = [command for scenario in scenarios for command in scenario.commands()]
    payments = [payment for command in commands if isinstance(command, PostPayments) for payment in command.payments]
    text = " ".join(map(str, commands))
    words = (
        "dry-run",
        "payment ",
        "via=",
        ":debt",
        ":cap",
        ":share",
        ":percent",
        "conditions=",
        "keep_rest",
        "backwards",
        "leg=",
        "others=",
        "prevent=",
        "keyed_legs",
        "description=",
        "timeout=2000",
        "fees=",
        "named=",
        ":keep",
    )
    assert [word for word in (*words, "expects=", "split", "grow", "expire") if word not in text.lower()] == []
    assert {(payment.action, payment.amount == ALL, payment.flags) for payment in payments} >= {
        *((action, False, Flag.NONE) for action in ("pay", "reserve", "commit", "release", "adjust", "refund")),
        *((action, True, Flag.NONE) for action in ("commit", "refund")),
        ("commit", False, Flag.FORCE),
        *((action, False, Flag.BALANCING_DEBIT) for action in ("pay", "reserve")),
    }


@pytest.mark.parametrize("seed", seeds(1, 100, first=1))
def test_payments_have_the_results_of_one_group(seed: int) -> None:
    assert main(["payments", "--seed", str(seed)]) == 0


@pytest.mark.long
@pytest.mark.full_run
@pytest.mark.parametrize("mode", ["array-payments", "payments-contention", "payments-disasters"])
@pytest.mark.parametrize("seed", seeds(1, 20, first=1))
def test_payments_keep_their_rules_in_other_modes(mode: str, seed: int) -> None:
    assert main([mode, "--seed", str(seed)]) == 0


@pytest.mark.long
@pytest.mark.full_run
@pytest.mark.parametrize("name", FINDING_SEEDS)
def test_seed_finds_a_planted_fault(name: str) -> None:
    (seed, text), mode = FINDING_SEEDS[name], MODES["payments"]
    with plant(name):
        assert text in str(mode.check(mode.generate(seed), seed).violation)
    assert mode.check(mode.generate(seed), seed).violation is None
