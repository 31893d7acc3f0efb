"""Tests redactions across a restore, after which the checker sends its requests without access control."""

import pytest

from tests.checker.modes import MODES
from tests.checker.owners.callers import FIRST_OWNER_SEED
from tests.checker.scenario import parse_script

SCRIPT = """
groups 2
account pool home=1
account al home=0
post pool al 11 id=t1 meta=shop:north
annotate t1 id=note0 redact
backup
restore 1
annotate t1 id=note1 meta=dispute:open
transfer t1
"""
LOST_CHANGE_SCRIPT = """
groups 1
account wide0
account pool home=0
account bob home=0
grow 0
backup
reverse bob pool 6 id=t4 of=t2
annotate t4 id=note14 meta=a0:x,a1:x,a2:x,a3:x,a4:x,a5:x,a6:x,a7:x,a8:x,a9:x
restore 1
annotate t4 id=erase-pool-1 redact
"""
LOST_CHANGE_SEED = 40043
"""A seed whose restore keeps the copy of the annotation, but loses the coordinator's change."""


def test_redacted_transfer_refuses_annotations_after_a_restore():
    assert MODES["lifecycle"].check(parse_script(SCRIPT), FIRST_OWNER_SEED).violation is None


@pytest.mark.long
def test_redaction_erases_the_copy_of_an_annotation_whose_change_a_restore_has_lost():
    assert MODES["lifecycle"].check(parse_script(LOST_CHANGE_SCRIPT), LOST_CHANGE_SEED).violation is None
