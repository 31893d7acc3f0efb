"""In-memory groups for router tests, which run the protocol model on wire-format rows.

The protocol model normally knows its requests in advance. Here it learns them from the commands that arrive. Accounts
and ids are names of up to 16 letters, padded with zeros.
"""

import struct
from collections.abc import Iterable

from engine.core.cross_group.plan import LegGroups, PlannedTransaction, TransactionPlan, build_transaction
from engine.core.cross_group.states import (
    REFUSED_STATES,
    State,
    Step,
    StepCommand,
    TransactionState,
    get_reservation,
    is_open,
)
from engine.core.formats.records import RECORD_BYTES, Flag, Kind
from tests.model.chains import Following, Layout, Leg, Request
from tests.model.group import apply, due
from tests.model.ledger import Account
from tests.model.setup import Group, Scenario, Setup, original_coordinator


def id_of(name: str) -> bytes:
    """Return the 16-byte id for a name."""
    return name.encode().ljust(16, b"\0")


def name_of(data: bytes) -> str:
    """Return the name that a 16-byte id encodes."""
    return data.rstrip(b"\0").decode()


class FakeGroups:
    """In-memory groups numbered 0 to n-1, whose accounts all exist from the start."""

    def __init__(self, groups: int, accounts: dict[tuple[int, str], Account]) -> None:
        """Create the groups. `accounts` is keyed by (group, name)."""
        self.setup = Setup(Scenario("router", accounts, (), groups))
        self.groups: list[Group] = list(self.setup.start)
        self.chains: dict[bytes, PlannedTransaction] = {}
        """Every transaction seen so far, keyed by digest."""
        self.steps = 0
        """The number of steps that changed a group's recorded state."""

    # ---- incoming commands ----

    def run(self, at: int, order: StepCommand) -> tuple[TransactionState | None, bool]:
        """Apply one step in group `at`, and return the transaction's state and whether it was already recorded.

        The transaction must be in `self.chains`. If the group knows a leg's original transfer under a different plan,
        it logs nothing and returns the state of that original.
        """
        if order.step is Step.ASK:
            return self.state_of_id(at, name_of(order.transaction.transaction_id)), True
        request = self.setup.request_of[order.transaction]
        before = self.setup.says(self.groups[at], request)
        self.groups[at] = apply(self.setup, at, self.groups[at], request, order)
        logged = self.setup.says(self.groups[at], request)
        self.steps += logged is not before
        return logged or self._original_elsewhere(at, order), logged is before

    def state_of_id(self, at: int, name: str) -> TransactionState | None:
        """Return the group's state for the id of a transaction or of one of its legs."""
        for found in self.setup.by_id.get(name, ()):
            logged = self.groups[at].states[found.request]
            if logged is not None and name in self.setup.ids[logged.transaction]:
                return logged
        return None

    def chain(self, rows: bytes, plan: TransactionPlan) -> PlannedTransaction:
        """Return the canonical transaction for these rows and this plan, and register it with the model if it
        is new.
        """
        chain = build_transaction(rows, plan)
        if chain.digest not in self.chains:
            self.chains[chain.digest] = chain
            self._learn(chain)
        return self.chains[chain.digest]

    def local(self, rows: bytes, at: int) -> PlannedTransaction:
        """Return a transaction whose legs all lie in one group."""
        return self.chain(rows, TransactionPlan((LegGroups(at, at),) * (len(rows) // RECORD_BYTES), at))

    def remaining(self, at: int, name: str) -> int | None:
        """Return how much of a transfer is left to commit or reverse, or None if the group does not know it."""
        states = [logged for logged in self.groups[at].states if logged]
        original = next((logged for logged in states if name in self.setup.ids[logged.transaction]), None)
        if original is None or not original.amounts:
            return None if original is None else 0
        leg = self.setup.ids[original.transaction].index(name)
        if leg in original.transaction.reservation_legs:
            return get_reservation(original, leg).remaining
        return original.amounts[leg] - sum(
            amount
            for logged in states
            if logged.state in (State.POSTED, State.COMMITTED, State.HELD)
            for dependent, amount in zip(self.setup.legs[logged.transaction], logged.amounts, strict=True)
            if dependent.kind is Kind.REVERSE and dependent.follows == name
        )

    # ---- timers ----

    def expire(self) -> None:
        """Expire every reservation that can expire, at its coordinator."""
        for at in range(len(self.groups)):
            for request, order in due(self.setup, at, self.groups[at]):
                self.groups[at] = apply(self.setup, at, self.groups[at], request, order)

    # ---- inspection by tests ----

    def open_states(self) -> Iterable[tuple[int, TransactionState]]:
        """Return the (group, state) pairs that await a coordinator's decision or hold an open reservation."""
        return [
            (at, logged)
            for at, group in enumerate(self.groups)
            for logged in group.states
            if logged and is_open(logged)
        ]

    def account(self, at: int, name: str) -> Account:
        """Return the current state of an account."""
        return self.groups[at].accounts[self.setup.slots[at][name]]

    def unbalanced(self) -> list[int]:
        """Return the groups whose posted or reserved debits and credits differ."""
        return [
            at
            for at, group in enumerate(self.groups)
            if sum(one.debits - one.credits for one in group.accounts)
            or sum(one.debits_reserved - one.credits_reserved for one in group.accounts)
        ]

    # ---- registering transactions with the model ----

    def _learn(self, chain: PlannedTransaction) -> None:
        setup, legs = self.setup, tuple(_leg(chain.rows[at:][:RECORD_BYTES]) for at in _offsets(chain))
        names = tuple(name_of(chain.rows[at : at + 16]) for at in _offsets(chain))
        request = self._request(names[0])
        setup.legs[chain], setup.ids[chain] = legs, names
        setup.request_of[chain], setup.epoch_of[chain] = request, 0
        for leg, name in enumerate(names):
            known = setup.by_id.setdefault(name, [])
            if all(one.request != request for one in known):
                known.append(Following(request, leg))

    def _request(self, name: str) -> int:
        setup = self.setup
        if name not in setup.index:
            setup.index[name] = len(setup.requests)
            setup.requests += (Request(name, (Layout((), TransactionPlan((), 0)),)),)
            setup.by_id.setdefault(name, [])
            self.groups = [group._replace(states=(*group.states, None)) for group in self.groups]
        return setup.index[name]

    def _original_elsewhere(self, at: int, order: StepCommand) -> TransactionState | None:
        """Return the state of a leg's original transfer if the group recorded it under a different plan."""
        for leg, side in enumerate(order.transaction.plan.sides):
            original = self.setup.original(order.transaction, leg)
            logged = self.groups[at].states[original.request] if original else None
            if original and logged and logged.state not in REFUSED_STATES and logged.state is not State.RELEASED:
                plan = logged.transaction.plan
                if (plan.sides[original.leg], plan.coordinator) != (side, original_coordinator(order.transaction, leg)):
                    return logged
        return None


def _offsets(chain: PlannedTransaction) -> range:
    return range(0, len(chain.rows), RECORD_BYTES)


def _leg(row: bytes) -> Leg:
    timeout_s, _, kind, flags = struct.unpack_from("<IHBB", row, 116)
    return Leg(
        name_of(row[16:32]),
        name_of(row[32:48]),
        int.from_bytes(row[48:64], "little"),
        Kind(kind),
        Flag(flags & ~Flag.LINKED),
        name_of(row[64:80]),
        timeout_s,
    )
