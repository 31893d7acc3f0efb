"""Tests which groups' rows a journal contains, and which group owns each slot, after resharding."""

import msgspec
import numpy as np

from engine.core.bounds import SLOTS
from engine.core.ledger_state import LedgerState
from engine.core.reshard_history import (
    POSITION_INFINITY,
    JournalEra,
    build_moved_slot_mask,
    find_shared_journal_end,
    list_journal_eras,
    reassign_slots,
    to_own_log_index,
)
from engine.core.settings import Settings, SlotCutover, SlotRange

FIRST = SlotCutover(0, 1, ((2048, 4095),), position=100)
SECOND = SlotCutover(1, 2, ((3072, 4095),), position=250)


def test_new_group_journal_starts_with_the_journals_of_its_ancestors() -> None:
    assert list_journal_eras([FIRST, SECOND], 0) == [JournalEra(POSITION_INFINITY, 0)]
    assert list_journal_eras([FIRST, SECOND], 1) == [JournalEra(100, 0), JournalEra(POSITION_INFINITY, 1)]
    assert list_journal_eras([FIRST, SECOND], 2) == [
        JournalEra(100, 0),
        JournalEra(250, 1),
        JournalEra(POSITION_INFINITY, 2),
    ]


def test_two_groups_share_journal_history_up_to_their_cutover() -> None:
    third = SlotCutover(0, 3, ((1024, 2047),), position=180)
    cuts = [FIRST, third, SECOND]
    ends = {(0, 1): 100, (0, 2): 100, (1, 2): 250, (0, 3): 180, (1, 3): 100, (2, 3): 100, (0, 4): 0}
    assert {pair: find_shared_journal_end(cuts, *pair) for pair in ends} == ends
    assert {pair: find_shared_journal_end(cuts, *reversed(pair)) for pair in ends} == ends


def test_cutover_reassigns_only_its_own_slots() -> None:
    settings = Settings(cluster_id="", hash_seed=0, ledgers=(), slots=(SlotRange(0, 0, SLOTS - 1),))
    assert reassign_slots(settings, FIRST) == (SlotRange(0, 0, 2047), SlotRange(1, 2048, 4095))
    assert np.flatnonzero(build_moved_slot_mask(SECOND)).tolist() == list(range(3072, 4096))


def test_new_group_log_index_excludes_copied_records() -> None:
    assert to_own_log_index(616, 0, copies=False) == 616
    assert to_own_log_index(616, 1, copies=True) == 0
    assert to_own_log_index((1 << 40) + 7, 1, copies=True) == 7


def test_journal_rows_copied_during_resharding_are_attributed_to_the_source_group() -> None:
    """A thread that lists them for statements would leave out what they moved between groups."""
    before = Settings(cluster_id="", hash_seed=0, ledgers=(), slots=(SlotRange(0, 0, SLOTS - 1),))
    ledger_state = LedgerState(1)
    ledger_state.assume_group(0, (1,))
    ledger_state.adopt_settings(before)
    assert ledger_state.group_at(50) == 0
    ledger_state.assume_group(1, ())
    assert ledger_state.group_at(50) == 0
    assert ledger_state.is_source_copy, "whoever asks for this group's events would get the other one's"
    ledger_state.adopt_settings(msgspec.structs.replace(before, slots=reassign_slots(before, FIRST), cuts=(FIRST,)))
    assert [ledger_state.group_at(at) for at in (50, 150)] == [0, 1]
    assert (ledger_state.is_source_copy, ledger_state.first_own_position) == (False, FIRST.position + 1)
