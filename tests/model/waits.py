"""An explicit-state model of balance locks and of the priority rule that prevents deadlocks.

The rules are described in `engine.core.cross_group.balance_locks` and `engine.service.in_doubt.deadlocks`.
Each account has its own group. A transfer is prepared by its payer, decided by its payee, and applied by its payer
later. A withdrawal is one atomic event here, because the main model checks its messages.

Two invariants must hold in every state:

1. A transfer gets the result that it would get alone at that moment, counting every transfer from its decision.
2. All transfers can still finish.
"""

from collections import defaultdict
from collections.abc import Iterator
from enum import Enum
from typing import Final, NamedTuple

from engine.service.in_doubt.deadlocks import Priority, must_step_back

UNLIMITED: Final = 1000
Phase = Enum("Phase", "NEW PREPARED POSTED REFUSED DONE")
Type = Enum("Type", "PAYMENT FORCED SWEEP RELEASE")


class WaitRules(NamedTuple):
    """The rules of the model. Turning one off injects a bug."""

    floor_locks: bool = True
    ceiling_locks: bool = True
    empty_legs_lock: bool = True
    settling_locks: bool = True
    younger_steps_back: bool = True


class Transfer(NamedTuple):
    """A transfer between two accounts. A RELEASE returns `amount`, which is not part of the balance, to its payer."""

    type: Type
    payer: int
    payee: int
    amount: int


class World(NamedTuple):
    """The balances that the groups have applied, and each transfer's phase and prepared amount."""

    balances: tuple[int, ...]
    phases: tuple[Phase, ...]
    amounts: tuple[int, ...]


class NotSerializable(Exception):
    """Raised if a transfer's result differs from the result that it would get alone."""


class WaitModel(NamedTuple):
    """A scenario, whose transfers are listed from the oldest to the youngest."""

    balances: tuple[int, ...]
    transfers: tuple[Transfer, ...]
    balance_max: int = UNLIMITED
    rules: WaitRules = WaitRules()

    def find_violation(self) -> str:
        """Visit every reachable state, and return the name of a broken invariant or an empty string."""
        count = len(self.transfers)
        pending = [World(self.balances, (Phase.NEW,) * count, (0,) * count)]
        predecessors = defaultdict[World, list[World]](list, {pending[0]: []})
        try:
            while pending:
                for successor in self._list_successors(world := pending.pop()):
                    pending += [] if successor in predecessors else [successor]
                    predecessors[successor].append(world)
        except NotSerializable:
            return "not serializable"
        pending = [world for world in predecessors if set(world.phases) == {Phase.DONE}]
        while pending:
            pending += predecessors.pop(pending.pop(), ())
        return "deadlock" if predecessors else ""

    def _list_successors(self, world: World) -> Iterator[World]:
        for index, phase in enumerate(world.phases):
            if phase is Phase.NEW:
                yield from self._prepare(world, index)
            elif phase is Phase.PREPARED and not self._is_waiting(world, index):
                yield self._decide(world, index)
            elif phase is Phase.PREPARED and self._steps_back(world, index):
                yield _advance(world, index, Phase.NEW, 0)
            elif phase in (Phase.POSTED, Phase.REFUSED):
                applied = _credit(world, self.transfers[index].payer, self._find_unapplied_change(world, index))
                yield _advance(applied, index, Phase.DONE, 0)

    def _list_open(self, world: World, account: int, *types: Type) -> list[int]:
        return [
            index
            for index, transfer in enumerate(self.transfers)
            if transfer.payer == account and world.phases[index] not in (Phase.NEW, Phase.DONE)
            if transfer.type in (types or Type)
        ]

    def _has_ceiling_lock(self, world: World, account: int) -> bool:
        amount_min = 0 if self.rules.empty_legs_lock else 1
        sweeps = self._list_open(world, account, Type.SWEEP) if self.rules.ceiling_locks else []
        return any(amount_min <= world.amounts[index] < self.transfers[index].amount for index in sweeps)

    def _prepare(self, world: World, index: int) -> Iterator[World]:
        kind, payer, _, amount = self.transfers[index]
        reserved = sum(world.amounts[other] for other in self._list_open(world, payer))
        available = max(0, world.balances[payer] - reserved)
        is_undecided = reserved or (self.rules.settling_locks and self._list_open(world, payer, Type.RELEASE))
        if kind is Type.RELEASE:
            if not self._has_ceiling_lock(world, payer):
                yield _advance(world, index, Phase.PREPARED, 0)
        elif amount <= available:
            yield _advance(world, index, Phase.PREPARED, amount)
        elif kind is Type.FORCED:
            if not (self.rules.floor_locks and self._list_open(world, payer, Type.SWEEP)):
                yield _advance(world, index, Phase.PREPARED, amount)
        elif kind is Type.SWEEP and not is_undecided:
            yield _advance(world, index, Phase.PREPARED, available)
        elif not is_undecided:
            self._check_result(world, index, None)
            yield _advance(world, index, Phase.DONE, 0)

    def _is_waiting(self, world: World, index: int) -> bool:
        payee, amount = self.transfers[index].payee, world.amounts[index]
        if world.phases[index] is not Phase.PREPARED or not amount:
            return False
        if (excess := world.balances[payee] + amount - self.balance_max) > 0:
            return excess <= sum(world.amounts[other] for other in self._list_open(world, payee))
        return self._has_ceiling_lock(world, payee)

    def _steps_back(self, world: World, index: int) -> bool:
        waiting = [other for other in range(len(self.transfers)) if self._is_waiting(world, other)]
        has_waiter = any(self.transfers[other].payee == self.transfers[index].payer for other in waiting)
        blockers = set(waiting).intersection(self._list_open(world, self.transfers[index].payee))
        is_due = any(must_step_back(Priority(index, b""), Priority(other, b"")) for other in blockers)
        return self.rules.younger_steps_back and has_waiter and is_due

    def _decide(self, world: World, index: int) -> World:
        payee, amount = self.transfers[index].payee, world.amounts[index]
        if world.balances[payee] + amount > self.balance_max:
            self._check_result(world, index, None)
            return _advance(world, index, Phase.REFUSED, amount)
        self._check_result(world, index, amount)
        return _advance(_credit(world, payee, amount), index, Phase.POSTED, amount)

    def _find_unapplied_change(self, world: World, index: int) -> int:
        if world.phases[index] is not Phase.POSTED:
            return 0
        return self.transfers[index].amount if self.transfers[index].type is Type.RELEASE else -world.amounts[index]

    def _check_result(self, world: World, index: int, moved: int | None) -> None:
        """Raise `NotSerializable` unless the transfer alone would move `moved` now. None stands for a refusal."""
        kind, payer, payee, amount = self.transfers[index]
        payer_balance, payee_balance = (
            world.balances[account]
            + sum(self._find_unapplied_change(world, other) for other in self._list_open(world, account))
            for account in (payer, payee)
        )
        amount = {Type.SWEEP: min(amount, max(0, payer_balance)), Type.RELEASE: 0}.get(kind, amount)
        is_refused = (kind is Type.PAYMENT and amount > payer_balance) or payee_balance + amount > self.balance_max
        if moved != (None if is_refused else amount):
            raise NotSerializable


def _advance(world: World, index: int, phase: Phase, amount: int) -> World:
    phases, amounts = list(world.phases), list(world.amounts)
    phases[index], amounts[index] = phase, amount
    return World(world.balances, tuple(phases), tuple(amounts))


def _credit(world: World, account: int, amount: int) -> World:
    return world._replace(
        balances=tuple(balance + amount * (index == account) for index, balance in enumerate(world.balances))
    )
