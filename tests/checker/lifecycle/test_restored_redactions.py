"""Tests a redaction across a restore, after which the checker sends its requests without access control."""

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


def test_redacted_transfer_refuses_annotations_after_a_restore():
    assert MODES["lifecycle"].check(parse_script(SCRIPT), FIRST_OWNER_SEED).violation is None
