"""Faults that can be planted in the checks of owners, to show that seeds alone find them."""

from collections.abc import Mapping
from types import SimpleNamespace

import numpy as np

from engine.core.formats.records import DEBIT, Kind


async def _confirm_all(_lanes, _placement, transfers, _deadline_s):
    return np.ones(len(transfers), np.bool_)


async def _accept_request(check):
    return check._data


PLANTED_FAULTS: Mapping[str, Mapping[str, object]] = {
    "reversal-is-checked-forwards": {
        "engine.access.owner_scope.Kind": SimpleNamespace(RESERVE=Kind.RESERVE, REVERSE=0)
    },
    "dependent-names-false-accounts": {"router.posting.pipeline.confirm_originals": _confirm_all},
    "request-is-not-checked": {"engine.access.owner_rules.OwnerCheck.check_request": _accept_request},
}
"""The replacements that plant each fault, by the dotted name of their target."""

PLANTED_FAULTS_IN_BOOKS: Mapping[str, tuple[str, object]] = {
    "stream-omits-new-accounts": ("router.owner_filter.event_pages.ID", DEBIT),
    "search-repeats-a-transfer": ("router.owner_filter.search.OwnerSearch._drop_received", lambda _, found, __: found),
}
"""The dotted name of the target and its replacement, for each fault in a filter by owner."""
