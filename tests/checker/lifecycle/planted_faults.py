"""Faults that can be planted in the servers, to show that seeds alone find them."""

from collections.abc import Mapping
from itertools import islice
from unittest import mock

import numpy as np

from engine.core.formats.status_columns import ADJUSTED_TOTAL, COMMITTED
from engine.service.annotations.copier import list_copy_groups
from engine.service.recall.needs import BucketUse
from engine.service.recall.recalls import Recalls
from engine.settings.books import BookChanges
from engine.storage.journal.row_reader import SIDES
from engine.storage.reading import transfer_lookup, transfer_status
from engine.storage.recovery import DEFAULT_LIMITS

_list_needs, _find_indebted_sides = BucketUse.list_needs, Recalls.find_indebted_sides


def _list_first_needs(use):
    return dict(islice(_list_needs(use).items(), 64))


def _ignore_debts_in_shared_rounds(recalls, use, *marks):
    return _find_indebted_sides(recalls, use, *marks) & (not marks or len(use.list_needs()) < 2)


_apply_effects = transfer_lookup._apply_effects


def _total_foreign_reservations(rows, details, statuses, group, ids, key_indexes, entries, sums, *table):
    """Compute the amounts of reservations whose adjustments the group cannot see, and fail on a negative amount."""
    own_details, own_statuses = details.copy(), statuses.copy()
    is_foreign = (details[:, [transfer_status.COORDINATOR, SIDES, SIDES + 1]] != group).all(axis=1)
    own_details[:, transfer_status.COORDINATOR] = group
    _apply_effects(rows, own_details, own_statuses, group, ids, key_indexes, entries, sums.copy(), *table)
    # The stored difference is never negative, because a forced commit may exceed its reservation.
    if (is_foreign & (own_statuses[:, COMMITTED] > own_statuses[:, ADJUSTED_TOTAL])).any():
        raise ValueError("a reservation has given back a negative amount")
    return _apply_effects(rows, details, statuses, group, ids, key_indexes, entries, sums, *table)


def _copy_only_redactions(ledger_state, target, *, is_redacted):
    return list_copy_groups(ledger_state, target, is_redacted=True) if is_redacted else set()


def _mask_no_rows(_store, rows):
    return np.zeros(len(rows), np.bool_)


async def _skip_wait(*_: object) -> None:
    """Return at once."""


async def _update_only_first_group(changes, group, current, wanted, update=BookChanges._bring_up_to_date):
    return wanted if group else await update(changes, group, current, wanted)


PLANTED_FAULTS: Mapping[str, Mapping[str, object]] = {
    "deposed-leader-serves-reads": {"engine.service.consistent_reads.ConsistentReader.barrier": _skip_wait},
    "recall-covers-64-accounts": {"engine.service.recall.needs.BucketUse.list_needs": _list_first_needs},
    "long-chain-is-rejected-across-groups": {"engine.core.cross_group.step_checks.CHAIN_LEGS_MAX": 7596},
    "indebted-account-pays-in-batch": {
        "engine.service.recall.recalls.Recalls.find_indebted_sides": _ignore_debts_in_shared_rounds
    },
    "adjustment-event-lacks-change": {
        "engine.storage.reading.events._EventCollector._append_adjustments": lambda *_: None
    },
    "lookup-misses-foreign-adjustment": {
        "engine.storage.reading.transfer_lookup._apply_effects": _total_foreign_reservations
    },
    "search-ignores-moved-accounts": {
        "router.reading.search.Reason": mock.Mock(),
        "router.reading.search._list_with_successors": lambda _, group: [group],
    },
    "new-group-overtakes-its-source": {"router.group_events.GroupEventStream._must_wait_for": lambda *_: False},
    "lock-stays-in-first-group": {"engine.settings.books.BookChanges._bring_up_to_date": _update_only_first_group},
    "promotion-ignores-cold-history": {"engine.service.backups.restore.StoreLimits": lambda **_: DEFAULT_LIMITS},
    "restore-keeps-dependent-closing": {"engine.storage.archive.facts.read_encoded_marks": lambda _: b""},
    "released-plan-has-no-outcome": {"engine.core.cross_group.driver._ABANDONED_STATES": ()},
    "annotation-stays-in-coordinator": {"engine.service.api.annotations.list_copy_groups": _copy_only_redactions},
    "reads-show-redacted-texts": {
        "engine.storage.annotations.annotation_store.AnnotationStore.mask_redacted": _mask_no_rows
    },
}
"""The replacements that plant each fault, by the dotted name of their target."""
