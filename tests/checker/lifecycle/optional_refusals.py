"""Finds the refusals that a search may omit, because a group lists only the refusals that it has stored.

A lookup by id must still find each of them. `docs/reference/cross-group-differences.md` and
`docs/reference/operations.md` describe these cases.
"""

from engine.core.outcomes import took_effect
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


def drop_superseded_refusals(records: list, model: LedgerModel, get_id=lambda stored: stored.transfer.id) -> list:
    """Return search results or events without the refusals that a restore kept, but that their retries did not find.

    Such a refusal is dropped only if the retry has posted the transfer, or if the retry's own record is listed too.
    """

    def is_first_attempt(record) -> bool:
        first_response_ns = model.repeated_refusals_ns.get(name_of(get_id(record)), 0)
        return not took_effect(record.outcome) and record.timestamp <= first_response_ns

    decided_again = {name_of(get_id(record)) for record in records if not is_first_attempt(record)}
    decided_again |= {name for name, transfer in model.transfers.items() if transfer.is_posted}
    return [record for record in records if not (is_first_attempt(record) and name_of(get_id(record)) in decided_again)]
