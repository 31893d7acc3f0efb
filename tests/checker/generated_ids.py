"""Runs any scenario with `unique_ids` and with ids like those that the Python client generates.

Most ids are time-ordered and hash to the group of their chain's first debit account, so that this group claims them
implicitly. The other ids hash to any group or stay named, so that implicit and explicit claims meet.
"""

import random
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Final
from unittest import mock

from chaos.generator.operations import Batch, Opening, legs_of
from engine.core.placement import compute_account_slot
from engine.core.settings import NEWEST_HASH_VERSION
from engine.rpc.faults import Fault, needs_explicit_claims
from engine.storage.ids.claim_filter import ClaimFilter
from postingengine import Kind
from tests.checker.history import History, Request
from tests.checker.recorder import Recorder
from tests.checker.scenario import Operation, Scenario, Start
from tests.equality.cluster import HASH_SEED, OTHER_ROUTER, config_of
from tests.equality.names import TIME_ORDERED_CHARACTERS_MAX, build_time_ordered_id, time_ordered_ids

STEERED_CHANCE: Final = 0.85
TIME_ORDERED_CHANCE: Final = 0.95
REUSE_CHANCE: Final = 0.3
SALTS: Final = 1 << 12
PLANTED_FAULTS: Final = {
    "leader-ignores-explicit-claims": {"engine.storage.ids.claim_filter.ClaimFilter.find_doubtful_id": lambda *_: -1},
    "claim-ignores-stored-transfers": {
        "engine.storage.apply.record_applier.mask_time_ordered": lambda claims: claims[:, 0] != claims[:, 0]
    },
}


class ImplicitClaimRecorder(Recorder):
    """A recorder that lets a direct attempt lose its implicit claim to a concurrent request with the same id.

    A leader admits a transfer again after funding its bucket. If a router has claimed the id in the meantime, only a
    router can finish the transfer, so the client must repeat it there. Every other retry is still a violation.
    """

    def _list_unexpected_faults(self, request: Request) -> list[Fault]:
        faults = super()._list_unexpected_faults(request)
        is_direct_fault = self._history.scenario.is_direct and bool(faults) and faults[0] is request.faults[0]
        if is_direct_fault and needs_explicit_claims(faults[0]) and self._shares_id(request):
            return faults[1:]
        return faults

    def _shares_id(self, request: Request) -> bool:
        ids = {leg.id for leg in legs_of(request.operation.command)}
        return any(
            leg.id in ids
            for other in self._history.requests
            if other is not request and (not other.end_s or other.end_s > request.start_s)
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
    """Run a scenario with generated ids. For some seeds, the leaders' filters overflow after a few claims."""
    rng = random.Random(f"generated ids {seed}")
    homes = {command.name: command.home or 0 for command in scenario.commands() if isinstance(command, Opening)}
    groups = dict[str, int | None]()
    for legs in map(legs_of, scenario.commands()):
        for leg in legs:
            groups.setdefault(leg.id, homes.get(legs[0].debit) if rng.random() < STEERED_CHANCE else None)
    groups = {name: group for name, group in groups.items() if name not in homes and rng.random() < TIME_ORDERED_CHANCE}
    claims_max = rng.choice((4, 1 << 12))
    with (
        generated_ids(groups, [owned.slots for owned in config_of(scenario.layout()).groups]),
        mock.patch("engine.service.cross_group.writing.implicit_claims.ClaimFilter", lambda: ClaimFilter(claims_max)),
        mock.patch("tests.checker.runner.Recorder", ImplicitClaimRecorder),
    ):
        yield from run_scenario(scenario, seed)


@contextmanager
def generated_ids(groups: dict[str, int | None], slots: list[tuple[tuple[int, int], ...]]) -> Iterator[None]:
    """Inside the block, give names ascending time-ordered ids that hash to the given groups, or else to any group."""
    for rank, (name, group) in enumerate(groups.items()):
        if 0 < len(name.encode()) <= TIME_ORDERED_CHARACTERS_MAX:
            candidates = (build_time_ordered_id(name, rank, salt) for salt in range(SALTS))
            time_ordered_ids[name] = next(id for id in candidates if group is None or _is_in(id, slots[group]))
    try:
        yield
    finally:
        time_ordered_ids.clear()


def _is_in(transfer_id: bytes, slot_ranges: tuple[tuple[int, int], ...]) -> bool:
    slot = compute_account_slot(transfer_id, HASH_SEED, NEWEST_HASH_VERSION)
    return any(first <= slot <= last for first, last in slot_ranges)
