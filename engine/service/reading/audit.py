"""Audits one group's trial balances and transit account balances.

The audit also reports the amounts that open cross-group transactions will add to the transit accounts. Those
transactions must explain the transit balances (invariant I9).
"""

import asyncio
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import repeat
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.cross_group.kernel.open_transactions import PLAN, PREPARED_AMOUNT
from engine.core.cross_group.required_funds import GroupLeg, legs_in_group, prepared_by_ledger
from engine.core.formats.log_record import PEAK_NEED_RULES
from engine.core.formats.records import (
    ACCOUNT_DTYPE,
    COUNTER_MODULUS,
    ID,
    LAST_WORD,
    LEDGER_WORD,
    AccountFlag,
    Kind,
    Words,
    extract_kinds,
    to_signed,
)
from engine.core.formats.words import LOW_16_MASK, LOW_32_MASK, SHIFT_16, SHIFT_32
from engine.core.kernel.u128 import ALL_ONES
from engine.core.ledger_state import LedgerState
from engine.core.scheme_options import mask_forced_commits
from engine.core.split.buckets import parse_bucket_report, read_states_at
from engine.service.reading.open_list import LINEARIZABLE
from engine.service.replica import Replica
from engine.storage.apply.state_machine import StateMachine
from engine.storage.sums.audit import TrialBalance, reserved_totals, trial_balances
from postingengine.common.amounts import int128, uint128
from postingengine.v1.admin_service_pb2 import (
    AuditedBucket,
    AuditRequest,
    AuditResponse,
    GroupAudit,
    LedgerTrialBalance,
    SumCarries,
    TransitBalance,
)

BUCKETS_PER_YIELD: Final = 64
_TRANSIT_TAG: Final = np.uint64(1)
"""The tag that identifies a transit account's id. It is stored in the low 16 bits of the id's second 64-bit word."""
_LOCAL_DEBIT_PLACEHOLDER: Final = b"1"
_LOCAL_CREDIT_PLACEHOLDER: Final = b"2"
"""Placeholder id for a credit account in this group, used when the audit sums single-transfer transactions.

The totals do not depend on the actual account.
"""
# Word indexes in the row of an open transaction (see `engine.core.ledger_state`).
_POSITION: Final = 6
_ACCOUNT_ROWS: Final = 10
_RULES: Final = 15
_0: Final = np.uint64(0)

TransitKey = tuple[int, int]
"""Identifies a transit account as (other group, ledger)."""


class _LegKey(NamedTuple):
    """The fields that single-transfer cross-group transactions must share for the audit to sum them as one transfer."""

    kind: int
    ledger: int
    is_incoming: int
    """1 if the debit account belongs to the other group, otherwise 0."""
    is_outgoing: int
    """1 if the credit account belongs to the other group, otherwise 0."""
    peer: int


class OpenTransactionTotals(NamedTuple):
    """Totals over a group's open cross-group transactions: the funds that they have prepared, and the amounts that they
    will move.
    """

    transaction_count: int
    prepared: dict[int, int]
    """By ledger, the amount that the open cross-group transactions have reserved.

    It applies to the debit side and to the credit side alike.
    """
    pending: dict[TransitKey, int]
    """By transit account, how much its balance grows if all open cross-group transactions are posted.

    The amounts are modulo 2^128, like the balances.
    """


def sum_open_transactions(machine: StateMachine) -> OpenTransactionTotals:
    """Sum the reserved funds and pending transit amounts of all open cross-group transactions in this group.

    Single-transfer transactions are summed as arrays, because there may be many. Runs on the apply thread.
    """
    rows = machine.ledger_state.open_transactions()
    rows = rows[np.argsort(rows[:, _POSITION])]
    is_batched = rows[:, PLAN] & LOW_16_MASK == 1
    current_legs = merge_batched_legs(
        machine.ledger_state, rows[is_batched], machine.loader.stored_rows_at(rows[is_batched, _POSITION]).rows
    )
    legacy_legs = list[list[GroupLeg]]()
    for position, rules in rows[~is_batched][:, [_POSITION, _RULES]].tolist():
        state = machine.loader.transaction_states.state_at(position)
        legs = legs_in_group(state.transaction, state.amounts, machine.ledger_state.group, state.given_back)
        (current_legs if rules >= PEAK_NEED_RULES else legacy_legs).append(list(legs))
    return sum_legs(len(rows), current_legs, legacy_legs)


def sum_legs(
    transaction_count: int,
    legs_by_transaction: Iterable[Sequence[GroupLeg]],
    legacy_legs: Iterable[Sequence[GroupLeg]] = (),
) -> OpenTransactionTotals:
    """Sum the reserved funds and pending transit amounts of open cross-group transactions, given each one's transfers
    in this group.

    `legacy_legs` holds transactions that were prepared before `PEAK_NEED_RULES`, which reserved funds differently.
    """
    prepared_funds, pending_amounts = defaultdict[int, int](int), defaultdict[TransitKey, int](int)
    for has_current_rules, legs in (*zip(repeat(True), legs_by_transaction), *zip(repeat(False), legacy_legs)):
        for ledger, amount in prepared_by_ledger(legs, each=has_current_rules).items():
            prepared_funds[ledger] += amount
        for pair, amount in _transit_changes(legs):
            pending_amounts[pair] += amount
    return OpenTransactionTotals(
        transaction_count, dict(prepared_funds), {pair: to_signed(amount) for pair, amount in pending_amounts.items()}
    )


def merge_batched_legs(ledger_state: LedgerState, transactions: Words, first_rows: Words) -> list[list[GroupLeg]]:
    """Merge open single-transfer transactions into one summed transfer per combination of kind, ledger, direction and
    peer group.

    `transactions` holds their rows in the table of open transactions, and `first_rows` holds their RESERVE journal
    rows, both with shape (n, 16). Summing is valid because these transactions are never netted against each other.
    """
    if not len(transactions):
        return []
    account_rows = transactions[:, _ACCOUNT_ROWS]
    debit, credit = (
        ledger_state.tables.accounts[side.astype(np.int64)]
        for side in (account_rows & LOW_32_MASK, account_rows >> SHIFT_32)
    )
    # Share accounts are system accounts too, but they do not stand for another group.
    is_incoming, is_outgoing = are_transit(debit), are_transit(credit)
    peers = np.where(is_incoming, debit[:, 1], credit[:, 1]) >> SHIFT_16 & LOW_16_MASK
    kinds = np.where(mask_forced_commits(first_rows), np.uint64(Kind.POST), extract_kinds(first_rows[:, LAST_WORD]))
    # One leg of a longer chain can be reversed by a separate transaction whose coordinator owns neither account.
    keys = np.stack(
        (
            kinds,
            debit[:, LEDGER_WORD] & LOW_32_MASK,
            is_incoming,
            is_outgoing,
            np.where(is_incoming | is_outgoing, peers, _0),
        ),
        axis=1,
    )
    unique_keys, key_indexes = np.unique(keys.astype(np.uint64), axis=0, return_inverse=True)
    return [
        [
            _batched_leg(
                _LegKey(*fields),
                _sum_amounts(transactions[key_indexes.reshape(-1) == key_index, PREPARED_AMOUNT : PREPARED_AMOUNT + 2]),
            )
        ]
        for key_index, fields in enumerate(unique_keys.tolist())
    ]


def _batched_leg(key: _LegKey, amount: int) -> GroupLeg:
    debit_side, credit_side = (
        key.peer if key.is_incoming else _LOCAL_DEBIT_PLACEHOLDER,
        key.peer if key.is_outgoing else _LOCAL_CREDIT_PLACEHOLDER,
    )
    if key.kind == Kind.REVERSE:
        debit_side, credit_side = credit_side, debit_side
    return GroupLeg(key.kind, key.ledger, amount, debit_side, credit_side)


def _sum_amounts(amounts: Words) -> int:
    return sum(low | high << 64 for low, high in amounts.tolist())


def transit_balances(machine: StateMachine, pending: dict[TransitKey, int]) -> list[TransitBalance]:
    """Return the balance and pending amount of every transit account in the group, sorted by peer group and ledger.

    Runs on the apply thread.
    """
    rows = machine.ledger_state.account_rows()
    transit_rows = rows[are_transit(rows)]
    balances = {(int(row[1]) >> 16 & 0xFFFF, int(row[1]) >> 32): _transit_balance(row) for row in transit_rows}
    balances.update({pair: 0 for pair in pending if pair not in balances})
    return [
        TransitBalance(
            peer_group=peer, ledger=ledger, balance=int128(amount), pending=int128(pending.get((peer, ledger), 0))
        )
        for (peer, ledger), amount in sorted(balances.items())
    ]


def _transit_changes(legs: Iterable[GroupLeg]) -> Iterator[tuple[TransitKey, int]]:
    """Yield each transit account that these cross-group transfers will change when they are posted, with the signed
    amount.
    """
    for leg in legs:
        if leg.kind in (Kind.POST, Kind.COMMIT, Kind.REVERSE):
            if isinstance(leg.credited, int):
                yield (leg.credited, leg.ledger), leg.amount
            if isinstance(leg.debited, int):
                yield (leg.debited, leg.ledger), -leg.amount


def are_transit(rows: Words) -> npt.NDArray[np.bool_]:
    """Return a mask, shape (n,), of the account rows, shape (n, 16), that are transit accounts."""
    is_transit: npt.NDArray[np.bool_] = (rows[:, ID] == ALL_ONES) & (rows[:, ID + 1] & LOW_16_MASK == _TRANSIT_TAG)
    return is_transit


def _transit_balance(row: Words) -> int:
    """Return the posted credits minus the posted debits of a transit account's row."""
    debits, credits = (int(row[word]) | int(row[word + 1]) << 64 for word in (2, 4))
    return to_signed(credits - debits)


# The Audit RPC: a group's trial balance per ledger, its transit balances and its state hash, all at one log index.

COUNTERS: Final = ("debits_posted", "credits_posted", "debits_reserved", "credits_reserved")
LISTED_ACCOUNTS_MAX: Final = 1000
"""Most accounts that one finding lists per group and ledger."""


async def audit(replica: Replica, request: AuditRequest, deadline_s: float) -> AuditResponse:
    """Audit this replica's group with a linearizable read."""
    if request.groups and replica.identity.group not in request.groups:
        return AuditResponse()
    group_audit, buckets = await replica.read(
        LINEARIZABLE, deadline_s, lambda: (_compute_audit(replica), _copy_buckets(replica.machine.ledger_state))
    )
    await _add_buckets(group_audit, buckets)
    return AuditResponse(groups=[group_audit])


def _compute_audit(replica: Replica) -> GroupAudit:
    """Compute the group's audit. It runs as one job on the apply thread, so all totals refer to the same log index."""
    machine = replica.machine
    open_totals, reserved_by_ledger = sum_open_transactions(machine), reserved_totals(machine.ledger_state)
    balances = {
        trial_balance: reserved_by_ledger.get(trial_balance.ledger, 0)
        + open_totals.prepared.get(trial_balance.ledger, 0)
        for trial_balance in trial_balances(machine.ledger_state)
    }
    group_audit = GroupAudit(
        read_at=replica.read_point(),
        next_position=machine.ledger_state.next_position,
        trial_balances=[
            trial_balance_message(trial_balance, expected_reserved)
            for trial_balance, expected_reserved in balances.items()
        ],
        transit_balances=transit_balances(machine, open_totals.pending),
        open_chains=open_totals.transaction_count,
        state_hash=machine.head.hash,
        balanced=all(
            trial_balance.is_even and trial_balance.matches_reserved_total(expected_reserved)
            for trial_balance, expected_reserved in balances.items()
        ),
        replica=replica.identity.replica.id,
        reused_ids=replica.reused_ids.report.reused_ids,
        lists_buckets=True,
    )
    unenforced = _find_unenforced_overdrafts(machine.ledger_state)
    for message in group_audit.trial_balances:
        ids = unenforced["id"][unenforced["ledger"] == message.ledger]
        message.unenforced_overdrafts = len(ids)
        message.unenforced_overdraft_accounts.extend(ids[:LISTED_ACCOUNTS_MAX].tolist())
    return group_audit


def _copy_buckets(ledger_state: LedgerState) -> npt.NDArray[np.void]:
    """Return the `BUCKET_STATE` of each bucket of this group."""
    rows = ledger_state.account_rows()
    indexes = np.flatnonzero(rows.reshape(-1).view(ACCOUNT_DTYPE)["flags"] & int(AccountFlag.BUCKET))
    return read_states_at(
        rows, ledger_state.group, indexes[ledger_state.locate_accounts(rows[indexes, ID : ID + 2]) == indexes]
    )


async def _add_buckets(group_audit: GroupAudit, states: npt.NDArray[np.void]) -> None:
    """Add the buckets that are closed or not empty to an audit, and let payments run in between."""
    buckets = {message.ledger: message.buckets for message in group_audit.trial_balances}
    for count, state in enumerate(states, 1):
        if not count % BUCKETS_PER_YIELD:
            await asyncio.sleep(0)
        report = parse_bucket_report(state)
        head = report.bucket.head
        bucket = AuditedBucket(
            account=state["id"].tobytes(),
            closed=bool(report.bucket.flags & AccountFlag.CLOSED),
            balance=int128(to_signed(head.credits_posted - head.debits_posted)),
            has_reservations=bool(head.debits_reserved or head.credits_reserved),
        )
        if bucket.closed or bucket.has_reservations or head.credits_posted != head.debits_posted:
            buckets[report.ledger].append(bucket)


def _find_unenforced_overdrafts(ledger_state: LedgerState) -> npt.NDArray[np.void]:
    """Return this group's open accounts that have an overdraft limit but no balance limit, as `ACCOUNT_DTYPE`."""
    rows = ledger_state.account_rows()
    accounts = rows.reshape(-1).view(ACCOUNT_DTYPE)
    limits = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS | AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS
    indexes = np.flatnonzero(accounts["overdraft_low"] | accounts["overdraft_high"])
    # A share account keeps another total in the place of the overdraft limit.
    indexes = indexes[accounts["flags"][indexes] & int(limits | AccountFlag.CLOSED | AccountFlag.SHARE) == 0]
    unenforced: npt.NDArray[np.void] = accounts[indexes[ledger_state.locate_accounts(rows[indexes, ID : ID + 2]) >= 0]]
    return unenforced


def trial_balance_message(trial_balance: TrialBalance, explained: int) -> LedgerTrialBalance:
    """Convert a ledger's trial balance to its protobuf message. The bits of a sum above 128 go into the `carries`
    field.

    `explained` is the total that open reservations and open transactions have reserved.
    """
    sums = {name: getattr(trial_balance, name) for name in COUNTERS} | {"reservations_remaining": explained}
    carries = {name: value // COUNTER_MODULUS for name, value in sums.items()}
    lower_bits: dict[str, Any] = {name: uint128(value % COUNTER_MODULUS) for name, value in sums.items()}
    return LedgerTrialBalance(
        ledger=trial_balance.ledger,
        accounts=trial_balance.accounts,
        **lower_bits,
        carries=SumCarries(**carries) if any(carries.values()) else None,
    )
