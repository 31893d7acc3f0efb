"""Tests the first encryption in a group without a free call, and a conflict whose transfer is then redacted."""

from tests.checker.modes import MODES
from tests.checker.scenario import parse_script

BUSY_LEADER_SCRIPT = """
groups 2
limit calls_max 1
account pool home=0
account fund home=1
account al home=0
account bob home=1
account cy home=0
merge fund
transfer t4
list bob holds
update pool id=t5 version=1 debit_block=seizure
depose 0
"""
BUSY_LEADER_SEED = 10043
"""A seed in which each request of the followers for the new key arrives while the update is waiting."""
CONFLICT_SCRIPT = """
groups 3
account pool home=0
account al home=0
post al pool 2 id=t1 meta=order:17,shop:north
post al pool 2 id=t1 description=café
annotate t1 id=erase-1 redact
"""
CONFLICT_SEED = 40021
"""A seed that resends the conflicting request after the redaction."""


def test_replicas_exchange_a_key_while_the_write_that_waits_for_it_holds_the_only_call():
    assert MODES["lifecycle"].check(parse_script(BUSY_LEADER_SCRIPT), BUSY_LEADER_SEED).violation is None


def test_request_that_conflicted_only_in_its_texts_is_a_replay_after_the_redaction():
    assert MODES["lifecycle"].check(parse_script(CONFLICT_SCRIPT), CONFLICT_SEED).violation is None
