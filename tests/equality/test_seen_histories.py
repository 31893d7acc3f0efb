"""Tests that reads, including paged reads, match those of a single group while groups are slow or being added."""

import pytest

from tests.equality.acts import read_lines
from tests.equality.cluster import Layout
from tests.equality.play import SILENT, play

APART = Layout(3, (("a", 0), ("b", 1), ("c", 2)), grows=(0,))
HISTORY = """
account a
account b
account c
post a b 10 id=t1 ref=r => POSTED
post b c 3 id=t2 ref=r => POSTED
reserve a b 3 id=t3 => POSTED
list b page=1 then=grow => t1 POSTED, moved 10; t2 POSTED, moved 3; t3 POSTED, moved 3, open
list - ref=r page=1 then=a => t1 POSTED, moved 10; t2 POSTED, moved 3
open 1 => t3 3
accounts 1 => a posted 10/0, reserved 3/0; b posted 3/10, reserved 0/3; c posted 0/3
history t1 => POSTED, moved 10; t1 10
statement b page=1 => t1 +10 a = 10, t2 -3 c = 7
close 1 => closed 1
sums a => 2023-11-14 -10
day 1 => 1/0 0 0 3 3 0, 1/1 0 10 0 -10 0, 1/2 0 3 10 7 0, 3 took effect, held 1 since 0
slow 1 by=0.3
list b newest => t3 POSTED, moved 3, open; t2 POSTED, moved 3; t1 POSTED, moved 10
back 1
"""

LATE = """
account a
account b
reserve a b 3 id=t1 timeout=1 => POSTED
post a b 2 id=t2 => POSTED
wait 4
close 1 => closed 1
slow 1 by=0.8
list a => t1 POSTED, moved 3, expired; t2 POSTED, moved 2
slow 1 by=5.5
list a => t1 POSTED, moved 3, expired; t2 POSTED, moved 2
transfer t1 => POSTED, moved 3, expired
history t1 => POSTED, moved 3, expired; t1 3
accounts 1 => a posted 2/0; b posted 0/2
day 1 => 1/1 0 2 0 -2 0, 1/2 0 0 2 2 0, 3 took effect
"""


@pytest.mark.long
@pytest.mark.parametrize("layout", [Layout(1), APART], ids=["together", "apart"])
def test_scripted_reads_return_the_expected_results_under_each_account_placement(layout):
    lines = read_lines(HISTORY)
    answers = play(lines, layout)
    wrong = [
        (str(line), answer) for line, answer in zip(lines, answers, strict=True) if line.right not in (None, answer)
    ]
    assert not wrong


@pytest.mark.long
def test_calls_to_a_slow_group_succeed_with_a_long_enough_timeout():
    lines = read_lines(LATE)
    answers = play(lines, Layout(2, (("a", 0), ("b", 1))))
    assert [line.right for line in lines if line.right] == [answers[at] for at, line in enumerate(lines) if line.right]


def test_read_reports_an_unresponsive_group_and_succeeds_after_it_returns():
    lines = read_lines("account a\naccount b\npost a b 1 id=t1\naway 1\nread a\nread b\nback 1\nread b")
    answers = play(lines, Layout(2, (("a", 0), ("b", 1))))
    assert answers[4:6] == ["posted 1/0", f"no answer: {SILENT}"] and answers[-1] == "posted 0/1"
