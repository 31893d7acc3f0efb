"""Runs any scenario with `unique_ids`, with reused ids, and with time-ordered, keyed and named ids.

Most ids belong to the group of their chain's first debit account, so that this group checks them alone. The other ids
belong to any group, so that rows and claims meet.
"""

import random
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Final
from unittest import mock

from chaos.generator.operations import Batch, Opening, legs_of
from engine.core.cross_group.id_claims import ClaimResults
from engine.core.placement import compute_account_slot
from engine.core.settings import NEWEST_HASH_VERSION
from engine.rpc.faults import Fault, Reason
from postingengine import Kind, id_of_name
from postingengine.common.ids import KEY_MARKER, as_id
from tests.checker.history import History, Request
from tests.checker.recorder import Recorder
from tests.checker.scenario import Operation, Scenario, Start
from tests.equality.cluster import HASH_SEED, OTHER_ROUTER, config_of
from tests.equality.names import generated_id_by_name, name_by_generated_id

STEERED_CHANCE: Final = 0.85
GENERATED_CHANCE: Final = 0.95
REUSE_CHANCE: Final = 0.3
NAME_BYTES_MAX: Final = 16
"""A longer name, like an empty one, stands for an invalid id."""
SALTS: Final = 1 << 12
PLANTED_FAULTS: Final = {
    "transfer-ignores-claims": {
        "engine.storage.apply.record_stager.list_flagged_ranges": lambda *_: [],
    },
    "claim-ignores-stored-transfers": {
        "engine.storage.apply.record_applier.ClaimResults": lambda conflicts, stored_indexes, is_first: ClaimResults(
            conflicts, stored_indexes[:0], is_first
        )
    },
}


def _build_time_ordered_id(rank: int, salt: int) -> bytes:
    return b"\x01\xa0\x00\x07" + rank.to_bytes(2) + (0x7000 | salt).to_bytes(2) + b"\x80" + bytes(7)


def _build_keyed_id(rank: int, salt: int) -> bytes:
    digest = _build_named_id(rank, 0)
    return digest[:4] + salt.to_bytes(2) + KEY_MARKER + digest[9:]


def _build_named_id(rank: int, salt: int) -> bytes:
    return as_id(id_of_name(f"transfer {rank} {salt}"), "id")


ID_BUILDERS: Final = {"time-ordered": _build_time_ordered_id, "keyed": _build_keyed_id, "named": _build_named_id}
"""For each kind of id, a function of the id's rank and of a salt that changes its slot."""


class ClaimRecorder(Recorder):
    """A recorder that lets a direct attempt be handed back if another request may have claimed its id.

    Only a router can compare a transfer with a claim, so the client must repeat the transfer there. Every other retry
    is still a violation.
    """

    def _list_unexpected_faults(self, request: Request) -> list[Fault]:
        faults = super()._list_unexpected_faults(request)
        is_direct_fault = self._history.scenario.is_direct and bool(faults) and faults[0] is request.faults[0]
        if is_direct_fault and faults[0].reason == Reason.PLACEMENT_STALE and self._shares_id(request):
            return faults[1:]
        return faults

    def _shares_id(self, request: Request) -> bool:
        ids = {leg.id for leg in legs_of(request.operation.command)}
        return any(
            leg.id in ids
            for other in self._history.requests
            if other is not request
            for leg in legs_of(other.operation.command)
        )


def generate_scenario(generate: Callable[[int], Scenario], seed: int) -> Scenario:
    """Return a seed's scenario with `unique_ids`, in which some payments' ids are reused between other accounts."""
    scenario, rng, operations = generate(seed), random.Random(f"reused ids {seed}"), list[Operation]()
    accounts = list[str]()
    for operation in scenario.operations:
        operations.append(operation)
        if isinstance(operation.command, Opening):
            accounts.append(operation.command.name)
        legs = [leg for leg in legs_of(operation.command) if leg.kind == Kind.POST and not leg.flags]
        if legs and len(accounts) > 2 and rng.random() < REUSE_CHANCE:
            debit, credit = rng.sample(accounts, 2)
            reuse = Batch(((replace(rng.choice(legs), debit=debit, credit=credit),),))
            if operation.start is Start.NEW_ROUND:
                operations.insert(len(operations) - (rng.random() < 0.5), Operation(reuse, OTHER_ROUTER))
            else:
                operations.append(Operation(reuse, OTHER_ROUTER, start=operation.start))
    return replace(scenario, operations=tuple(operations), unique_ids=True)


def run(run_scenario: Callable[[Scenario, int], Iterable[History]], scenario: Scenario, seed: int) -> Iterator[History]:
    """Run a scenario with generated ids."""
    rng = random.Random(f"generated ids {seed}")
    homes = {command.name: command.home or 0 for command in scenario.commands() if isinstance(command, Opening)}
    groups = dict[str, int | None]()
    for legs in map(legs_of, scenario.commands()):
        for leg in legs:
            groups.setdefault(leg.id, homes.get(legs[0].debit) if rng.random() < STEERED_CHANCE else None)
    groups = {name: group for name, group in groups.items() if name not in homes and rng.random() < GENERATED_CHANCE}
    with (
        generated_ids(groups, [owned.slots for owned in config_of(scenario.layout()).groups]),
        mock.patch("tests.checker.runner.Recorder", ClaimRecorder),
    ):
        yield from run_scenario(scenario, seed)


@contextmanager
def generated_ids(
    groups: dict[str, int | None], slots: list[tuple[tuple[int, int], ...]], kinds: Sequence[str] = tuple(ID_BUILDERS)
) -> Iterator[None]:
    """Inside the block, give names ids of the given groups, or else of any group. The `kinds` of id take turns."""
    for rank, (name, group) in enumerate(groups.items()):
        if 0 < len(name.encode()) <= NAME_BYTES_MAX:
            candidates = (ID_BUILDERS[kinds[rank % len(kinds)]](rank, salt) for salt in range(SALTS))
            transfer_id = next(id for id in candidates if group is None or _is_in(id, slots[group]))
            generated_id_by_name[name], name_by_generated_id[transfer_id] = transfer_id, name
    try:
        yield
    finally:
        generated_id_by_name.clear()
        name_by_generated_id.clear()


def _is_in(transfer_id: bytes, slot_ranges: tuple[tuple[int, int], ...]) -> bool:
    slot = compute_account_slot(transfer_id, HASH_SEED, NEWEST_HASH_VERSION)
    return any(first <= slot <= last for first, last in slot_ranges)
