"""Tests the update of a split account whose home group admits fewer calls than the account has buckets."""

from tests.checker.lifecycle.runner import find_violation
from tests.checker.scenario import parse_script

SCRIPT = """
groups 4
limit calls_max 2
account pool home=1
split pool
update pool id=freeze version=1 frozen
read pool
"""


def test_update_reaches_more_buckets_than_the_home_group_admits_concurrent_calls():
    assert find_violation(parse_script(SCRIPT), seed=1) is None
