"""Runs the checker on fixed seeds in which chains change their routes."""

from unittest import mock

import pytest

from tests.checker.modes import MODES
from tests.support.seeds import seeds

REFUND_SEED = 10
"""A seed with a refund whose original must be searched for."""


def find_violation(mode, seed):
    return MODES[mode].check(MODES[mode].generate(seed), seed).violation


@pytest.mark.long
@pytest.mark.parametrize("mode", ["routes", "routes-lifecycle"])
@pytest.mark.parametrize("seed", seeds(4, 8, first=1))
def test_chains_and_their_refunds_respond_like_one_group_while_routes_change(mode, seed):
    assert find_violation(mode, seed) is None


@pytest.mark.long
def test_seed_with_a_refund_that_needs_a_search_passes():
    assert find_violation("routes", REFUND_SEED) is None


@pytest.mark.long
@pytest.mark.full_run
@pytest.mark.parametrize("rule", ["router.cross_group.planning.search_originals"])
def test_checker_finds_a_wrongly_refused_refund_if_originals_are_not_searched(rule):
    with mock.patch(rule, return_value=None):
        assert any("FOLLOWED_MISSING" in str(find_violation("routes", seed)) for seed in range(REFUND_SEED, 40))
