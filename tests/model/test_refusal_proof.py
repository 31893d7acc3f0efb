"""Checks that the refusal of a waiting transaction is proven only if it is true, and that the proof needs each rule."""

import pytest

from tests.model.refusal_proof import ProofRules, explore_proof


def test_insufficient_funds_proof_succeeds_only_if_the_account_really_lacked_funds() -> None:
    exploration = explore_proof(ProofRules())
    assert exploration.false_proof is None
    assert exploration.proofs


@pytest.mark.parametrize("rule", ProofRules._fields)
def test_removing_any_rule_makes_the_insufficient_funds_proof_unsound(rule: str) -> None:
    assert explore_proof(ProofRules()._replace(**{rule: False})).false_proof is not None
