"""Finds the refusals that a search may omit, because a group lists only the refusals that it has stored.

A lookup by id must still find each of them. `docs/reference/cross-group-differences.md` and
`docs/operating/recover.md` describe these cases.
"""

from tests.checker.lifecycle.deployment import Deployment
from tests.checker.model import LedgerModel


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
