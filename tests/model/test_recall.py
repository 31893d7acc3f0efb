"""Checks that a recall never refuses a payment that a split account could make, and that it needs each of its rules."""

import pytest

from tests.model.recall import RecallRules, explore_recall


@pytest.mark.long
def test_rebalancing_protocol_refuses_a_payment_only_if_the_total_balance_is_insufficient() -> None:
    exploration = explore_recall(RecallRules())
    assert exploration.false_refusal is None
    assert exploration.refusals


@pytest.mark.long
@pytest.mark.parametrize("rule", RecallRules._fields)
def test_removing_any_rebalancing_protocol_rule_causes_a_false_insufficient_funds_refusal(rule: str) -> None:
    assert explore_recall(RecallRules()._replace(**{rule: False})).false_refusal is not None
