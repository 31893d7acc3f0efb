"""Audits one group: its trial balances, its transit balances, and the amounts that open cross-group transactions will
add (I9).
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.cross_group.required_funds import OwnLeg, own_legs, secured_by_ledger
from engine.core.ledger_state import Book
from engine.core.log_record import RULES_3
from engine.core.records import TURN, Kind, Words, kinds_of, signed
from engine.service.reading.open_list import LINEARIZABLE
from engine.service.replica import Replica
from engine.storage.state_machine import StateMachine
from engine.storage.sums.audit import TrialBalance, reserved_totals, trial_balances
from postingengine.amounts import int128, uint128
from postingengine.v1.admin_service_pb2 import (
    AuditRequest,
    AuditResponse,
    GroupAudit,
    LedgerTrialBalance,
    SumCarries,
    TransitBalance,
)

_TRANSIT: Final = np.uint64(1)
"""The value that marks a transit account in the low 16 bits of an id's second word."""
_ENGINES_OWN: Final = np.uint64((1 << 64) - 1)
_ONE_OWN: Final = b"1"
_OTHER_OWN: Final = b"2"
"""Placeholder ids for the local accounts of batched transactions, because the totals do not depend on the actual
accounts.
"""
_LEDGER: Final = 13
"""Index of the word that holds the ledger in an account row."""
# Word indexes in the row of an open transaction (see `engine.core.ledger_state`).
_POSITION: Final = 6
_PLAN: Final = 7
_ACCOUNT_ROWS: Final = 10
_RULES: Final = 15
_M16: Final = np.uint64(0xFFFF)
_M32: Final = np.uint64(0xFFFF_FFFF)
_0: Final = np.uint64(0)
_16: Final = np.uint64(16)
_32: Final = np.uint64(32)

Pair = tuple[int, int]
"""Identifies a transit account as (other group, ledger)."""


class _Alike(NamedTuple):
    """The fields that batched transactions must share to be summed as a single leg."""

    kind: int
    ledger: int
    comes: int
    """1 if the debit account belongs to the other group, otherwise 0."""
    goes: int
    """1 if the credit account belongs to the other group, otherwise 0."""
    peer: int


class OnTheWay(NamedTuple):
    """Totals over a group's open cross-group transactions: the funds that they have prepared, and the amounts that they
    will move.
    """

    chains: int
    secured: dict[int, int]
    """By ledger, the amount that the transactions have reserved.

    It applies to the debit side and to the credit side alike.
    """
    pending: dict[Pair, int]
    """The amount by which each transit balance grows if all the transactions are posted, modulo 2^128 like the
    balances.
    """


def on_the_way(machine: StateMachine) -> OnTheWay:
    """Sum all of the group's open transactions.

    Batched transactions are summed as arrays, because there may be many. Runs on the apply thread.
    """
    rows = machine.book.open_chains()
    rows = rows[np.argsort(rows[:, _POSITION])]
    is_batched = rows[:, _PLAN] & _M16 == 1
    current_legs = batched_legs(
        machine.book, rows[is_batched], machine.loader.stored_at(rows[is_batched, _POSITION]).rows
    )
    legacy_legs = list[list[OwnLeg]]()
    for position, rules in rows[~is_batched][:, [_POSITION, _RULES]].tolist():
        state = machine.loader.chain_states.state_at(position)
        legs = own_legs(state.chain, state.amounts, machine.book.group, state.given_back)
        (current_legs if rules >= RULES_3 else legacy_legs).append(list(legs))
    return sum_up(len(rows), current_legs, legacy_legs)


def sum_up(chains: int, legs_by_chain: Iterable[Sequence[OwnLeg]], older: Iterable[Sequence[OwnLeg]] = ()) -> OnTheWay:
    """Sum the local legs of open transactions.

    `legacy_legs` holds transactions that were prepared before `log_record.RULES_3`, which reserved funds differently.
    """
    prepared, pending = defaultdict[int, int](int), defaultdict[Pair, int](int)
    for each, legs in (*((True, legs) for legs in legs_by_chain), *((False, legs) for legs in older)):
        for ledger, amount in secured_by_ledger(legs, each=each).items():
            prepared[ledger] += amount
        for pair, amount in _moves(legs):
            pending[pair] += amount
    return OnTheWay(chains, dict(prepared), {pair: signed(amount) for pair, amount in pending.items()})


def batched_legs(book: Book, chains: Words, first_rows: Words) -> list[list[OwnLeg]]:
    """Merge batched transactions into one summed leg per combination of kind, ledger, direction and peer group.

    `transactions` holds the rows of open single-leg transactions, and `first_rows` holds their RESERVE rows, both with
    shape (n, 16). Summing is valid because batched transactions are never netted against each other.
    """
    if not len(chains):
        return []
    account_rows = chains[:, _ACCOUNT_ROWS]
    debit, credit = (book.tables.accounts[side.astype(np.int64)] for side in (account_rows & _M32, account_rows >> _32))
    # Share accounts are system accounts too, but they do not stand for another group.
    is_incoming, is_outgoing = are_transit(debit), are_transit(credit)
    peers = np.where(is_incoming, debit[:, 1], credit[:, 1]) >> _16 & _M16
    kinds = kinds_of(first_rows[:, 15])
    # One leg of a longer chain can be reversed by a separate transaction whose coordinator owns neither account.
    keys = np.stack(
        (kinds, debit[:, _LEDGER] & _M32, is_incoming, is_outgoing, np.where(is_incoming | is_outgoing, peers, _0)),
        axis=1,
    )
    unique_keys, key_indexes = np.unique(keys.astype(np.uint64), axis=0, return_inverse=True)
    return [
        [_batched_leg(_Alike(*fields), _sum(chains[key_indexes.reshape(-1) == number, 4:6]))]
        for number, fields in enumerate(unique_keys.tolist())
    ]


def _batched_leg(alike: _Alike, amount: int) -> OwnLeg:
    debited, credited = alike.peer if alike.comes else _ONE_OWN, alike.peer if alike.goes else _OTHER_OWN
    if alike.kind == Kind.REVERSE:
        debited, credited = credited, debited
    return OwnLeg(alike.kind, alike.ledger, amount, debited, credited)


def _sum(amounts: Words) -> int:
    return sum(low | high << 64 for low, high in amounts.tolist())


def transit_balances(machine: StateMachine, pending: dict[Pair, int]) -> list[TransitBalance]:
    """Return the balance and pending amount of every transit account in the group, sorted by peer group and ledger.

    Runs on the apply thread.
    """
    rows = machine.book.account_rows()
    transit_rows = rows[are_transit(rows)]
    balances = {(int(row[1]) >> 16 & 0xFFFF, int(row[1]) >> 32): _balance(row) for row in transit_rows}
    balances.update({pair: 0 for pair in pending if pair not in balances})
    return [
        TransitBalance(
            peer_group=peer, ledger=ledger, balance=int128(amount), pending=int128(pending.get((peer, ledger), 0))
        )
        for (peer, ledger), amount in sorted(balances.items())
    ]


def _moves(legs: Iterable[OwnLeg]) -> Iterator[tuple[Pair, int]]:
    """Yield the amount that each leg will add to a transit balance when it is posted."""
    for leg in legs:
        if leg.kind in (Kind.POST, Kind.COMMIT, Kind.REVERSE):
            if isinstance(leg.credited, int):
                yield (leg.credited, leg.ledger), leg.amount
            if isinstance(leg.debited, int):
                yield (leg.debited, leg.ledger), -leg.amount


def are_transit(rows: Words) -> npt.NDArray[np.bool_]:
    """Return a mask, shape (n,), of the account rows, shape (n, 16), that are transit accounts."""
    is_transit: npt.NDArray[np.bool_] = (rows[:, 0] == _ENGINES_OWN) & (rows[:, 1] & _M16 == _TRANSIT)
    return is_transit


def _balance(row: Words) -> int:
    """Return the posted credits minus the posted debits of a transit account's row."""
    debits, credits = (int(row[word]) | int(row[word + 1]) << 64 for word in (2, 4))
    return signed(credits - debits)


# The Audit RPC: a group's trial balance per ledger, its transit balances and its state hash, all at one log index.

COUNTERS: Final = ("debits_posted", "credits_posted", "debits_reserved", "credits_reserved")


async def audit(replica: Replica, request: AuditRequest, deadline_s: float) -> AuditResponse:
    """Audit this replica's group with a linearizable read."""
    if request.groups and replica.place.group not in request.groups:
        return AuditResponse()
    return AuditResponse(groups=[await replica.read(LINEARIZABLE, deadline_s, lambda: _audit(replica))])


def _audit(replica: Replica) -> GroupAudit:
    """Compute the group's audit. It runs as one job on the apply thread, so all totals refer to the same log index."""
    machine = replica.machine
    open_totals, reserved = on_the_way(machine), reserved_totals(machine.book)
    balances = {
        trial_balance: reserved.get(trial_balance.ledger, 0) + open_totals.secured.get(trial_balance.ledger, 0)
        for trial_balance in trial_balances(machine.book)
    }
    return GroupAudit(
        read_at=replica.read_point(),
        next_position=machine.book.next_position,
        trial_balances=[
            trial_balance_message(trial_balance, explained) for trial_balance, explained in balances.items()
        ],
        transit_balances=transit_balances(machine, open_totals.pending),
        open_chains=open_totals.chains,
        state_hash=machine.head.hash,
        balanced=all(
            trial_balance.is_even and trial_balance.is_held_by(explained)
            for trial_balance, explained in balances.items()
        ),
        replica=replica.place.replica.id,
        reused_ids=replica.reused_ids.said.reused_ids,
    )


def trial_balance_message(one: TrialBalance, explained: int) -> LedgerTrialBalance:
    """Convert a trial balance to its message. Any part of a sum above 128 bits goes into `carries`.

    `explained` is the total that open reservations and open transactions have reserved.
    """
    sums = {name: getattr(one, name) for name in COUNTERS} | {"reservations_remaining": explained}
    carries = {name: value // TURN for name, value in sums.items()}
    return LedgerTrialBalance(
        ledger=one.ledger,
        accounts=one.accounts,
        **{name: uint128(value % TURN) for name, value in sums.items()},
        carries=SumCarries(**carries) if any(carries.values()) else None,
    )
