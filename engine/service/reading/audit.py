"""What is on its way between groups, of one group's own books: transit balances, and what open chains will add (I9)."""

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
"""What the ids of transit accounts say behind their first eight bytes."""
_ENGINES_OWN: Final = np.uint64((1 << 64) - 1)
_ONE_OWN: Final = b"1"
_OTHER_OWN: Final = b"2"
"""Stand for the own accounts of batched chains: which they are does not matter."""
_LEDGER: Final = 13
"""Word of an account's row."""
# Words of an open chain's row (`engine.core.ledger_state`).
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
"""(other group, ledger)."""


class _Alike(NamedTuple):
    """What batched chains have in common that add up."""

    kind: int
    ledger: int
    comes: int
    """1: the debit account is the other group's."""
    goes: int
    """1: the credit account is."""
    peer: int


class OnTheWay(NamedTuple):
    """What the chains that are open in a group secure, and what they will move."""

    chains: int
    secured: dict[int, int]
    """By ledger: the sum of the debits, and of the credits, that are reserved for them."""
    pending: dict[Pair, int]
    """What the transit balances grow by if all are posted, modulo 2^128 as these are."""


def on_the_way(machine: StateMachine) -> OnTheWay:
    """Add up every open chain of the group: batched ones as arrays, since there may be many. On the apply thread."""
    rows = machine.book.open_chains()
    rows = rows[np.argsort(rows[:, _POSITION])]
    is_batched = rows[:, _PLAN] & _M16 == 1
    by_need = batched_legs(machine.book, rows[is_batched], machine.loader.stored_at(rows[is_batched, _POSITION]).rows)
    older = list[list[OwnLeg]]()
    for position, rules in rows[~is_batched][:, [_POSITION, _RULES]].tolist():
        one = machine.loader.chain_states.state_at(position)
        legs = own_legs(one.chain, one.amounts, machine.book.group, one.given_back)
        (by_need if rules >= RULES_3 else older).append(list(legs))
    return sum_up(len(rows), by_need, older)


def sum_up(chains: int, legs_by_chain: Iterable[Sequence[OwnLeg]], older: Iterable[Sequence[OwnLeg]] = ()) -> OnTheWay:
    """Add up the own legs of some chains. older: of those that log records before `log_record.RULES_3` secured."""
    secured, pending = defaultdict[int, int](int), defaultdict[Pair, int](int)
    for each, legs in (*((True, legs) for legs in legs_by_chain), *((False, legs) for legs in older)):
        for ledger, amount in secured_by_ledger(legs, each=each).items():
            secured[ledger] += amount
        for pair, amount in _moves(legs):
            pending[pair] += amount
    return OnTheWay(chains, dict(secured), {pair: signed(amount) for pair, amount in pending.items()})


def batched_legs(book: Book, chains: Words, first_rows: Words) -> list[list[OwnLeg]]:
    """Return the own legs of batched chains that are all alike as one: their sums are those of all.

    chains: rows of open chains of one leg, shape (n, 16). first_rows: their RESERVE rows, shape (n, 16). Nothing of a
    batched chain is netted against another, so that chains between the same two groups, of a kind and a ledger, add up.
    """
    if not len(chains):
        return []
    places = chains[:, _ACCOUNT_ROWS]
    debit, credit = (book.tables.accounts[side.astype(np.int64)] for side in (places & _M32, places >> _32))
    comes, goes = are_transit(debit), are_transit(credit)  # share accounts are the engine's own, too, and no far side
    peers = np.where(comes, debit[:, 1], credit[:, 1]) >> _16 & _M16
    kinds = kinds_of(first_rows[:, 15])
    # A leg of a longer chain may be reversed by a chain of its own whose coordinator runs neither side.
    alike = np.stack((kinds, debit[:, _LEDGER] & _M32, comes, goes, np.where(comes | goes, peers, _0)), axis=1)
    groups, of = np.unique(alike.astype(np.uint64), axis=0, return_inverse=True)
    return [
        [_batched_leg(_Alike(*fields), _sum(chains[of.reshape(-1) == number, 4:6]))]
        for number, fields in enumerate(groups.tolist())
    ]


def _batched_leg(alike: _Alike, amount: int) -> OwnLeg:
    debited, credited = alike.peer if alike.comes else _ONE_OWN, alike.peer if alike.goes else _OTHER_OWN
    if alike.kind == Kind.REVERSE:
        debited, credited = credited, debited
    return OwnLeg(alike.kind, alike.ledger, amount, debited, credited)


def _sum(amounts: Words) -> int:
    return sum(low | high << 64 for low, high in amounts.tolist())


def transit_balances(machine: StateMachine, pending: dict[Pair, int]) -> list[TransitBalance]:
    """Return every transit account of the group, by peer and ledger. On the apply thread."""
    rows = machine.book.account_rows()
    own = rows[are_transit(rows)]
    balances = {(int(row[1]) >> 16 & 0xFFFF, int(row[1]) >> 32): _balance(row) for row in own}
    balances.update({pair: 0 for pair in pending if pair not in balances})
    return [
        TransitBalance(
            peer_group=peer, ledger=ledger, balance=int128(amount), pending=int128(pending.get((peer, ledger), 0))
        )
        for (peer, ledger), amount in sorted(balances.items())
    ]


def _moves(legs: Iterable[OwnLeg]) -> Iterator[tuple[Pair, int]]:
    """Yield what each leg adds to a transit balance once it is posted."""
    for leg in legs:
        if leg.kind in (Kind.POST, Kind.COMMIT, Kind.REVERSE):
            if isinstance(leg.credited, int):
                yield (leg.credited, leg.ledger), leg.amount
            if isinstance(leg.debited, int):
                yield (leg.debited, leg.ledger), -leg.amount


def are_transit(rows: Words) -> npt.NDArray[np.bool_]:
    """Return which account rows, shape (n, 16), are transit accounts, shape (n,)."""
    found: npt.NDArray[np.bool_] = (rows[:, 0] == _ENGINES_OWN) & (rows[:, 1] & _M16 == _TRANSIT)
    return found


def _balance(row: Words) -> int:
    """Return credits less debits, posted, of a transit account's row."""
    debits, credits = (int(row[word]) | int(row[word + 1]) << 64 for word in (2, 4))
    return signed(credits - debits)


# Audit: a group's trial balance per ledger, its transit balances and its state hash, at one log index.

COUNTERS: Final = ("debits_posted", "credits_posted", "debits_reserved", "credits_reserved")


async def audit(replica: Replica, request: AuditRequest, deadline_s: float) -> AuditResponse:
    """Audit this replica's group, after a barrier."""
    if request.groups and replica.place.group not in request.groups:
        return AuditResponse()
    return AuditResponse(groups=[await replica.read(LINEARIZABLE, deadline_s, lambda: _audit(replica))])


def _audit(replica: Replica) -> GroupAudit:
    """Add everything up. On the apply thread, so all of it is true at one log index."""
    machine = replica.machine
    moving, held = on_the_way(machine), reserved_totals(machine.book)
    balances = {
        one: held.get(one.ledger, 0) + moving.secured.get(one.ledger, 0) for one in trial_balances(machine.book)
    }
    return GroupAudit(
        read_at=replica.read_point(),
        next_position=machine.book.next_position,
        trial_balances=[trial_balance_message(one, explained) for one, explained in balances.items()],
        transit_balances=transit_balances(machine, moving.pending),
        open_chains=moving.chains,
        state_hash=machine.head.hash,
        balanced=all(one.is_even and one.is_held_by(explained) for one, explained in balances.items()),
        replica=replica.place.replica.id,
        reused_ids=replica.reused_ids.said.reused_ids,
    )


def trial_balance_message(one: TrialBalance, explained: int) -> LedgerTrialBalance:
    """Write sums of any size: what they have above 128 bits stands apart. explained: what open reservations and chains
    hold."""
    sums = {name: getattr(one, name) for name in COUNTERS} | {"reservations_remaining": explained}
    carries = {name: value // TURN for name, value in sums.items()}
    return LedgerTrialBalance(
        ledger=one.ledger,
        accounts=one.accounts,
        **{name: uint128(value % TURN) for name, value in sums.items()},
        carries=SumCarries(**carries) if any(carries.values()) else None,
    )
