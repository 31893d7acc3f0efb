"""Runs the modes with whole payments on fixed seeds."""

import pytest

from postingengine import Flag
from tests.checker.__main__ import main
from tests.checker.modes import MODES
from tests.checker.payments.commands import ALL, PostPayments
from tests.checker.scenario import parse_script
from tests.support.seeds import seeds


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
