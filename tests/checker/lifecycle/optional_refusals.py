"""Finds the refusals that a search may omit, because a group lists only the refusals that it has stored.

A lookup by id must still find each of them. `docs/reference/cross-group-differences.md` and
`docs/reference/operations.md` describe these cases.
"""

from engine.core.outcomes import took_effect
from postingengine.v1.transfer_pb2 import StoredTransfer
from tests.checker.lifecycle.deployment import Deployment
from tests.checker.model import LedgerModel
from tests.equality.play import name_of


def find_optional_refusals(
    cluster: Deployment, model: LedgerModel, *, by_account: bool, by_reference: bool = False
) -> set[str]:
    """Return the ids of the refusals that a search with the given filters need not list."""
    ids = set(model.partly_lost_refusals) if by_account else set()
    for transfer in model.transfers.values() if cluster.group_count > 1 else ():
        leg, original = transfer.leg, model.transfers.get(transfer.leg.of)
        if transfer.is_posted or original is None:
            continue
        names_other_accounts = (leg.debit, leg.credit) != (original.leg.debit, original.leg.credit)
        inherits_from_refusal = not (original.is_posted or leg.ref or leg.ref_text)
        uses_buckets = not cluster.split_accounts.isdisjoint((original.leg.debit, original.leg.credit))
        if (by_account and names_other_accounts) or (by_reference and inherits_from_refusal and uses_buckets):
            ids.add(leg.id)
    return ids


def drop_superseded_refusals(listed: list[StoredTransfer], model: LedgerModel) -> list[StoredTransfer]:
    """Return a search's results without those for which `is_superseded` holds."""
    return [item for item in listed if not is_superseded(item.transfer.id, item.outcome, item.timestamp, model)]


def is_superseded(id: bytes, outcome: int, time_ns: int, model: LedgerModel) -> bool:
    """Return whether a record is a refusal that a restore has kept, but that the transfer's retry did not find."""
    return not took_effect(outcome) and time_ns < model.second_attempts_ns.get(name_of(id), 0)
