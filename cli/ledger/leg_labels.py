"""Lists the labels from which the ids of a payment's further legs may derive, for the choice of a new id.

The server decides which legs a payment has, so the list may have labels that stay unused. A missing label only means
that the payment may need another group to check that id. `docs/reference/payments.md` has the labels.
"""

from collections.abc import Sequence
from typing import Final

from cli.ledger.new_ids import LabelPath
from postingengine import Client, Destination, Kind, Part, Pay, Payment, Refund, StoredTransfer, as_id
from postingengine.common.spelling import format_id

COMMITS_MAX: Final = 4
"""The number of a reservation's latest commits that are read. A refund reverses those first."""


def list_leg_labels(client: Client, payment: Payment, earlier_legs: Sequence[StoredTransfer]) -> list[LabelPath]:
    """Return the labels, with the likeliest first. `earlier_legs` are those of the followed payment. Raises `Fault`."""
    action = payment.action
    if isinstance(action, Pay):
        return _list_new_labels(action)
    if not isinstance(action, Refund):
        return _number_labels("source:", 1, len(earlier_legs))
    chains = (earlier_legs, *map(client.chain, action.others))
    ids = [as_id(leg.transfer.id) for chain in chains for leg in _read_paid_legs(client, chain)]
    return [(format_id(id),) for id in ids] if len(ids) > 1 else []


def _list_new_labels(pay: Pay) -> list[LabelPath]:
    has_parts = any(isinstance(item, Part) for item in pay.destinations)
    count = len(pay.destinations) if has_parts else _count_fill_legs(pay)
    source_labels = _number_labels("source:", 1, len(pay.sources))
    if pay.via is not None and has_parts:
        return source_labels + _number_labels("share:", 0, count)
    if pay.via is not None:
        return [*source_labels, ("share:0",), *(("share:0", *path) for path in _number_labels("", 1, count))]
    if count == 1 and not has_parts:
        return source_labels
    prefix = ("share:" if has_parts else "part:") if pay.reserve else ""
    return _number_labels(prefix, 1, count * len(pay.sources))


def _count_fill_legs(pay: Pay) -> int:
    """Return the most legs of debts and caps. Each cap, and the rest, has a leg to every debt that precedes it."""
    debt_count, leg_count = 0, 0
    for item in pay.destinations[:-1]:
        if isinstance(item, Destination) and item.cap is not None:
            leg_count += debt_count + 1
        else:
            debt_count += 1
    return leg_count + debt_count + 1


def _number_labels(prefix: str, start: int, stop: int) -> list[LabelPath]:
    return [(f"{prefix}{number}",) for number in range(start, stop)]


def _read_paid_legs(client: Client, chain: Sequence[StoredTransfer]) -> list[StoredTransfer]:
    legs = list(chain)
    if any(leg.committed for leg in chain):
        commits = [change for change in client.payment(chain[0].transfer.id).changes if change.kind is Kind.COMMIT]
        legs += [leg for commit in commits[::-1][:COMMITS_MAX] for leg in client.chain(commit.id)]
    return [leg for leg in legs if leg.transfer.kind in (Kind.POST, Kind.COMMIT) and leg.moved]
