"""Computes an account's reserved amounts at a past time: its reservations until then, minus the parts that ended."""

from collections.abc import Iterable
from typing import Final

from engine.core.cross_group.states import Step
from engine.core.formats.record_objects import Event, unpack
from engine.core.formats.records import Flag, Kind, to_signed
from engine.core.outcomes import took_effect
from engine.storage.views.index.search_index import ACCOUNT_SALT, ORIGINAL_SALT
from engine.storage.views.queries.query_types import (
    SideTotals,
)
from engine.storage.views.queries.transfer_search import TransferSearcher

RESERVED_SEARCH_ROWS_MAX: Final = 8192
"""Maximum number of journal rows read by each of the two searches that compute an account's past reserved amount.

The first finds the account's reservations, releases and refusals. The second finds the commits, releases and expiries
of those reservations.
"""


def compute_reserved_at(searcher: TransferSearcher, account: bytes, to_ns: int) -> SideTotals | None:
    """Return an account's reserved debits and credits just before `to_ns`.

    Returns None if computing them would read too many journal rows.
    """
    account_rows = searcher.find_indexed_rows([account], ACCOUNT_SALT, to_ns, RESERVED_SEARCH_ROWS_MAX)
    if account_rows is None:
        return None
    reservations = [
        event
        for event in unpack(account_rows.tobytes())
        if event.kind == Kind.RESERVE and took_effect(event.outcome) and account in (event.debit, event.credit)
    ]
    dependents = searcher.find_indexed_rows(
        [event.id for event in reservations], ORIGINAL_SALT, to_ns, RESERVED_SEARCH_ROWS_MAX
    )
    if dependents is None:
        return None
    remaining_amounts = _compute_remaining(reservations, unpack(dependents.tobytes()))
    return SideTotals(
        sum(remaining_amounts[event.id] for event in reservations if event.debit == account),
        sum(remaining_amounts[event.id] for event in reservations if event.credit == account),
    )


def _compute_remaining(reservations: Iterable[Event], dependents: Iterable[Event]) -> dict[bytes, int]:
    """Return the remaining amount of each reservation, by id, after the transfers and expiries in `dependents`.

    Those may be in any order.
    """
    remaining_amounts, ended_ids = {event.id: event.amount for event in reservations}, set[bytes]()
    for event in dependents:
        if event.kind == Kind.EXPIRE:
            ended_ids.add(event.id)
        elif event.followed in remaining_amounts and took_effect(event.outcome) and event.step != Step.RESERVE:
            if event.kind == Kind.ADJUST:
                remaining_amounts[event.followed] += to_signed(event.amount)
                continue
            remaining_amounts[event.followed] -= event.amount
            if event.kind != Kind.COMMIT or not event.flags & Flag.KEEP_REST:
                ended_ids.add(event.followed)
    return {
        reservation_id: 0 if reservation_id in ended_ids else max(0, amount)  # A forced commit can exceed the amount.
        for reservation_id, amount in remaining_amounts.items()
    }
