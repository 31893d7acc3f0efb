"""Checks that a recall never refuses a payment that a split account could make, and that it needs each of its rules."""

import pytest

from tests.model.recall import RecallRules, explore_recall


@pytest.mark.long
def test_a_recall_refuses_only_if_the_whole_account_had_too_little() -> None:
    exploration = explore_recall(RecallRules())
    assert exploration.false_refusal is None
    assert exploration.refusals


@pytest.mark.long
@pytest.mark.parametrize("rule", RecallRules._fields)
def test_a_recall_without_one_of_its_rules_refuses_falsely(rule: str) -> None:
    assert explore_recall(RecallRules()._replace(**{rule: False})).false_refusal is not None
