"""Tests a refusal that the payer's group has lost in a restore, while the payee's group has kept it."""

from tests.checker.lifecycle.runner import find_violation
from tests.checker.scenario import parse_script

SCRIPT = """
groups 2
unique-ids
account pool home=0
account bob home=1
reserve pool bob 7 id=hold
split pool
release pool bob id=release of=hold
backup
commit pool bob 7 id=late of=hold
restore 0
transfer late
list pool refusals
list bob refusals
"""


def test_refusal_that_one_group_has_kept_remains_the_outcome_on_a_shorter_route():
    assert find_violation(parse_script(SCRIPT), seed=40_025) is None
