"""Tests a refusal that two buckets have stored, because only one of the two routers knew of the split."""

import pytest

from tests.checker.lifecycle.runner import find_violation
from tests.checker.scenario import parse_script

SCRIPT = """
groups 2
account pool home=0
account cy home=1
update cy id=block version=1 credit_block=review
split pool
reserve pool cy 8 id=hold ; commit pool cy all id=commit of=hold
list pool refusals
list pool page=1 refusals
list pool page=1 refusals newest
"""


@pytest.mark.parametrize("seed", [pytest.param(1, id="first-attempt"), pytest.param(2, id="retry")])
def test_search_lists_a_refusal_once_after_an_attempt_through_a_router_that_missed_the_split(seed):
    assert find_violation(parse_script(SCRIPT), seed) is None
