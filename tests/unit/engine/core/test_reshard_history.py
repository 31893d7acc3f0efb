"""Tests which groups' rows a journal contains, and which group owns each slot, after resharding."""

import msgspec
import numpy as np

from engine.core.bounds import SLOTS
from engine.core.ledger_state import Book
from engine.core.reshard_history import EVER, Era, eras_of, has_slots, own_index, shared_until, slots_behind
from engine.core.settings import Cut, Settings, SlotRange

FIRST = Cut(0, 1, ((2048, 4095),), position=100)
SECOND = Cut(1, 2, ((3072, 4095),), position=250)


def test_a_journal_begins_with_those_of_the_groups_that_were_split() -> None:
    assert eras_of([FIRST, SECOND], 0) == [Era(EVER, 0)]
    assert eras_of([FIRST, SECOND], 1) == [Era(100, 0), Era(EVER, 1)]
    assert eras_of([FIRST, SECOND], 2) == [Era(100, 0), Era(250, 1), Era(EVER, 2)]


def test_groups_share_a_journal_up_to_where_they_parted() -> None:
    third = Cut(0, 3, ((1024, 2047),), position=180)
    cuts = [FIRST, third, SECOND]
    ends = {(0, 1): 100, (0, 2): 100, (1, 2): 250, (0, 3): 180, (1, 3): 100, (2, 3): 100, (0, 4): 0}
    assert {pair: shared_until(cuts, *pair) for pair in ends} == ends
    assert {pair: shared_until(cuts, *reversed(pair)) for pair in ends} == ends


def test_a_cut_moves_its_slots_and_no_others() -> None:
    settings = Settings(cluster_id="", hash_seed=0, ledgers=(), slots=(SlotRange(0, 0, SLOTS - 1),))
    assert slots_behind(settings, FIRST) == (SlotRange(0, 0, 2047), SlotRange(1, 2048, 4095))
    assert np.flatnonzero(has_slots(SECOND)).tolist() == list(range(3072, 4096))


def test_a_new_groups_own_log_begins_behind_what_it_copied() -> None:
    assert own_index(616, 0, copies=False) == 616
    assert own_index(616, 1, copies=True) == 0
    assert own_index((1 << 40) + 7, 1, copies=True) == 7


def test_old_rows_are_the_other_groups_also_while_a_cut_is_made() -> None:
    """A thread that lists them for statements would leave out what they moved between groups."""
    before = Settings(cluster_id="", hash_seed=0, ledgers=(), slots=(SlotRange(0, 0, SLOTS - 1),))
    book = Book(1)
    book.become(0, (1,))
    book.adopt_settings(before)
    assert book.group_at(50) == 0
    book.become(1, ())
    assert book.group_at(50) == 0
    assert book.is_copied, "whoever asks for this group's events would get the other one's"
    book.adopt_settings(msgspec.structs.replace(before, slots=slots_behind(before, FIRST), cuts=(FIRST,)))
    assert [book.group_at(at) for at in (50, 150)] == [0, 1]
    assert (book.is_copied, book.first_own_position) == (False, FIRST.position + 1)
