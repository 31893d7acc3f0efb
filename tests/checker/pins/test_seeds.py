"""Runs the checker on fixed seeds in which the slots of split accounts move."""

import pytest

from engine.service.resharding import cutover_driver
from tests.checker.modes import MODES, plant
from tests.checker.pins.planted_faults import PLANTED_FAULTS
from tests.checker.pins.schedules import name_with_high_slot
from tests.checker.scenario import parse_script
from tests.support.seeds import seeds


def find_violation(mode, seed):
    return MODES[mode].check(MODES[mode].generate(seed), seed).violation


@pytest.mark.long
@pytest.mark.parametrize("mode", ["pins", "direct-pins", "pins-lifecycle"])
@pytest.mark.parametrize("seed", seeds(2, 8, first=1))
def test_payments_and_retries_respond_like_one_group_after_split_accounts_lose_their_slots(mode, seed, monkeypatch):
    plans, plan_cutover = [], cutover_driver.plan_cutover

    def record_plan(*arguments, **options):
        plans.append(plan_cutover(*arguments, **options))
        return plans[-1]

    monkeypatch.setattr(cutover_driver, "plan_cutover", record_plan)
    assert find_violation(mode, seed) is None
    assert any(cutover.pinned_accounts for cutover in plans)


@pytest.mark.long
@pytest.mark.parametrize("name", PLANTED_FAULTS)
def test_checker_finds_a_party_that_ignores_pinned_accounts(name):
    with plant(name):
        assert any(find_violation("pins", seed) for seed in range(1, 6))


@pytest.mark.long
@pytest.mark.parametrize("recovery", ["restore -1", "promote -1"])
def test_pinned_account_keeps_its_reservations_events_and_outcomes_in_a_recovered_cluster(recovery):
    shop, ann = map(name_with_high_slot, ("shop", "ann"))
    payments = f"""
        post {ann} {shop} 50 id=sale
        post {shop} fees 3 id=fee
        reserve {shop} {ann} 5 id=hold
        reserve {shop} fees 2 id=expiring timeout=30
    """
    script = f"""
        groups 2
        account fees home=1
        account {ann} home=0
        account {shop} home=0 limit=debits
        split fees
        split {shop}
        {payments}
        grow 0
        backup
        post {ann} {shop} 1 id=later
        {recovery}
        {payments}
        commit {shop} {ann} all id=capture of=hold
        reverse {shop} fees 1 id=refund of=fee
        wait 40
        update {shop} id=u version=1 overdraft=5
        read {shop}
        statement {shop}
        list {shop}
        accounts 1
    """
    assert MODES["lifecycle"].check(parse_script(script), 1).violation is None
