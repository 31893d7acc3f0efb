"""Compares the transit accounts of all groups just before a cutover is logged (invariant I9).

That is the only time at which a serving cluster has no open cross-group transaction, so the two balances of each pair
of groups must cancel out exactly. If a pause has expired early, they can differ by a transfer in flight. The attempt
then fails too, and only a difference that the next attempt finds again is reported as an error.
"""

import asyncio
from typing import Final

import numpy as np

from engine.core.formats.records import COUNTER_MODULUS, CREDITS_POSTED, DEBITS_POSTED, to_signed
from engine.core.ledger_state import LedgerState
from engine.core.reshard_history import INTERNAL_ID_PREFIX
from engine.peer.v1.peer_service_pb2 import TransitReport
from engine.rpc.faults import CallFailed, Reason, invalid
from engine.service.replica import Replica
from engine.storage.sums.audit import TransitBalance
from engine.storage.sums.balance_check import GroupTotals, find_balance_problems
from postingengine.common.amounts import int128, signed

TRANSIT_FIELD: Final = "transit_balances"
"""The `field` of the fault with which the source group refuses a cutover because transit accounts differ."""
_TRANSIT_TAG: Final = 1


def build_transit_report(ledger_state: LedgerState) -> TransitReport:
    """List a group's transit balances. Runs on the apply thread, and finds them by id instead of scanning the table."""
    report, ledgers = TransitReport(), ledger_state.tables.ledgers
    for group in _list_groups(ledger_state):
        ids = np.full((len(ledgers), 2), INTERNAL_ID_PREFIX, np.uint64)
        ids[:, 1] = ledgers << np.uint64(32) | np.uint64(_TRANSIT_TAG | group << 16)
        rows = ledger_state.find_accounts(ids)
        accounts = ledger_state.account_rows()[rows[rows >= 0]].tolist()
        for ledger, account in zip(ledgers[rows >= 0].tolist(), accounts, strict=True):
            debits, credits = (account[word] | account[word + 1] << 64 for word in (DEBITS_POSTED, CREDITS_POSTED))
            report.balances.add(peer_group=group, ledger=ledger, balance=int128(to_signed(credits - debits)))
    return report


async def require_matching_transits(replica: Replica, timeout_s: float) -> None:
    """On the source group's leader, raise `CallFailed` unless the transit accounts of all groups cancel out.

    All groups must have drained.
    """
    own_group, fetch = replica.identity.group, replica.fetch_transit_report
    other_groups = [group for group in _list_groups(replica.machine.ledger_state) if group != own_group]
    if fetch is None or not other_groups:
        return
    responses = await asyncio.gather(*(fetch(group, timeout_s) for group in other_groups))
    reports = dict(zip(other_groups, responses, strict=True))
    reports[own_group] = await replica.applier.run(lambda: build_transit_report(replica.machine.ledger_state))
    problems = find_balance_problems(
        GroupTotals(
            group,
            (),
            tuple(
                TransitBalance(entry.peer_group, entry.ledger, 0, signed(entry.balance) % COUNTER_MODULUS, 0, 0)
                for entry in report.balances
                if entry.peer_group in reports
            ),
        )
        for group, report in reports.items()
    )
    if problems:
        message = f"{problems[0]}, so no accounts were moved: run `posting-engine reconcile`"
        raise CallFailed(invalid(Reason.REQUEST_INVALID, message, field=TRANSIT_FIELD))


def _list_groups(ledger_state: LedgerState) -> list[int]:
    settings = ledger_state.settings
    return [] if settings is None else sorted({slot_range.group for slot_range in settings.slots})
