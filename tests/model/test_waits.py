"""Checks that locks make transfers serializable, that no wait is permanent, and that each rule is needed."""

from itertools import permutations

import pytest

from tests.model.waits import Transfer, Type, WaitModel, WaitRules


def build_ring(kind: Type, size: int, amount: int) -> tuple[Transfer, ...]:
    return tuple(Transfer(kind, payer, (payer + 1) % size, amount) for payer in range(size))


SWEEP = Transfer(Type.SWEEP, 0, 1, 9)
SCENARIOS = {
    "opposite sweeps": WaitModel((3, 2), build_ring(Type.SWEEP, 2, 9)),
    "a ring of sweeps": WaitModel((3, 2, 1), build_ring(Type.SWEEP, 3, 9)),
    "an empty sweep": WaitModel((0, 2), (SWEEP, Transfer(Type.PAYMENT, 1, 0, 2))),
    "full wallets": WaitModel((2, 2), build_ring(Type.PAYMENT, 2, 1) * 2, 2),
    "a ring of full wallets": WaitModel((2, 2, 2), build_ring(Type.PAYMENT, 3, 1), 2),
    "a sweep into a full wallet": WaitModel((1, 2), (SWEEP, Transfer(Type.PAYMENT, 1, 0, 1)), 2),
    "a forced payment": WaitModel((9, 0), (SWEEP, Transfer(Type.FORCED, 0, 1, 2))),
    "a release": WaitModel((1, 0), (SWEEP, Transfer(Type.RELEASE, 0, 1, 2), Transfer(Type.PAYMENT, 0, 1, 2))),
}
VIOLATIONS = {
    "floor_locks": ("a forced payment", "not serializable"),
    "ceiling_locks": ("opposite sweeps", "not serializable"),
    "empty_legs_lock": ("an empty sweep", "not serializable"),
    "settling_locks": ("a release", "not serializable"),
    "younger_steps_back": ("a ring of full wallets", "deadlock"),
}


@pytest.mark.parametrize("model", SCENARIOS.values(), ids=SCENARIOS)
def test_transfers_are_serializable_and_can_finish_in_every_order_of_ages(model: WaitModel) -> None:
    for transfers in set(permutations(model.transfers)):
        assert not model._replace(transfers=transfers).find_violation()


@pytest.mark.parametrize("rule", WaitRules._fields)
def test_turning_off_any_rule_breaks_an_invariant(rule: str) -> None:
    name, violation = VIOLATIONS[rule]
    assert SCENARIOS[name]._replace(rules=WaitRules(**{rule: False})).find_violation() == violation
