"""Checks that the refusal of a waiting transaction is proven only if it is true, and that the proof needs each rule."""

import pytest

from tests.model.refusal_proof import ProofRules, explore_proof


def test_a_refusal_is_proven_only_if_the_account_had_too_little() -> None:
    exploration = explore_proof(ProofRules())
    assert exploration.false_proof is None
    assert exploration.proofs


@pytest.mark.parametrize("rule", ProofRules._fields)
def test_a_proof_without_one_of_its_rules_is_false(rule: str) -> None:
    assert explore_proof(ProofRules()._replace(**{rule: False})).false_proof is not None
