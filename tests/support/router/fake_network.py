"""An in-memory network between routers and groups that delays, drops and duplicates messages, driven by a seed."""

import asyncio
import math
import random
from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace
from typing import Any

import numpy as np

from engine.commit_driver.lanes import Lanes
from engine.core.apply.batch_io import RESULT_DTYPE
from engine.core.bounds import SLOTS
from engine.core.cross_group.driver import DriverContext, leg_outcomes, next_steps
from engine.core.cross_group.plan import LegGroups, TransactionPlan, contains_original
from engine.core.cross_group.runs.request import RunRequest, decode_runs
from engine.core.cross_group.runs.results import encode_results
from engine.core.cross_group.states import STEPS_WITH_ALL_LEGS, Step, StepCommand, TransactionState
from engine.core.cross_group.step_record import (
    StepRecord,
    decode_steps,
    dense_amounts,
    read_resolved_legs,
)
from engine.core.cross_group.step_responses import (
    ON_RECORD,
    ReportedState,
    build_step_responses,
    encode_step_responses,
)
from engine.core.formats.records import RECORD_BYTES, Flag, Words, as_words
from engine.core.outcomes import ResultFlag
from engine.core.placement import compute_account_slot
from engine.core.settings import Settings, SlotRange
from engine.messages.responses import BatchResponse, empty_results, serialize_post_response
from engine.pacing.waits import create_load_time
from engine.peer.v1 import peer_service_pb2 as peer
from engine.rpc.faults import CallFailed, Fault, Reason, fault_to_status, outcome_unknown, unavailable
from engine.rpc.groups.group_client import LeaderResponse
from engine.rpc.tcp_transport.frames import join_parts
from router.directory import Placement
from router.post_handlers import FAILPOINTS
from router.posting.network import GroupNetwork, LocalPostResponse, SplitAccountServices
from router.split.split_map import SplitEntry, SplitMap
from tests.support.router.fake_groups import FakeGroups, id_of, name_of
from tests.support.router.fake_runs import FakeRuns
from tests.support.router.step_requests import SentPart, list_parts

RETRY_S = 0.1
HASH_SEED = 7


def group_of_slot(groups: int) -> np.ndarray:  # type: ignore[type-arg]
    """Return a slot-to-group table that divides the slots equally."""
    return (np.arange(SLOTS) * groups // SLOTS).astype(np.uint16)


def names_in(group: int, groups: int, count: int, prefix: str) -> list[str]:
    """Return account names whose home is the given group."""
    homes = group_of_slot(groups)
    named = (f"{prefix}{number}" for number in range(10_000))
    found = (name for name in named if homes[compute_account_slot(id_of(name), HASH_SEED)] == group)
    return [next(found) for _ in range(count)]


@dataclass
class Weather:
    """Network fault settings: the probabilities of loss and duplication per message, and the maximum delay."""

    lost: float = 0.0
    answer_lost: float = 0.0
    twice: float = 0.0
    late_s_max: float = 0.01


class FakeNetwork:
    """Connects routers to fake groups over an unreliable simulated network."""

    def __init__(self, groups: FakeGroups, seed: int, weather: Weather) -> None:
        """Create the network. The same seed produces the same faults."""
        self.groups, self.weather = groups, weather
        self.runs = FakeRuns(groups)
        self.run_requests: list[tuple[int, RunRequest]] = []
        """The group and contents of every request of runs or settlements that was sent."""
        self.down: set[int] = set()
        self.split: list[str] = []
        """The directory of split accounts, in the order in which they were split."""
        self.requests: list[tuple[int, int]] = []
        """The (group, number of steps) of every sent part with steps. Runs and settlements count per transfer."""
        self.sent: list[tuple[int, list[SentPart]]] = []
        """The group and the parts of every Step request."""
        self.intercept: Callable[[int, SentPart], bytes | Fault | peer.PartResponse | None] = lambda *_: None
        """Returns the response to a part in place of its group, or None to let the group respond."""
        self.delays_s: dict[int, float] = {}
        """How much longer each group takes to respond."""
        self.busy_s = 0.0
        """The time that each leader reports as its load."""
        self.unknown: set[int] = set()
        """The groups that are missing from the routers' cluster.yml."""
        self._random = random.Random(seed)
        self._late: set[asyncio.Task[None]] = set()

    def router(self, split: Sequence[str] = ()) -> GroupNetwork:
        """Return a new router's view of the network, with its own lanes and a map of the given split accounts."""
        lanes, slots = Lanes(self._connect, "", FAILPOINTS), group_of_slot(len(self.groups.groups))
        ranges = tuple(SlotRange(group, slot, slot) for slot, group in enumerate(slots.tolist()))
        placement = Placement(Settings("test", HASH_SEED, ledgers=(), slots=ranges, placement_epoch=1))
        return GroupNetwork(lanes, self.post_local, placement, self._splits(split))

    def _connect(self, group):
        if group in self.unknown:
            raise CallFailed(unavailable(Reason.GROUP_UNKNOWN, "not in cluster.yml"))
        return SimpleNamespace(
            group=group,
            request=partial(self._request, group),
            start_request=lambda *_: None,
            expect_prompt_response=nullcontext,
            round_time=create_load_time(asyncio.get_running_loop().time),
            build_timeout_fault=lambda: unavailable(Reason.GROUP_UNREACHABLE, "no response")._replace(group=group),
            outage=SimpleNamespace(is_suspected=False, is_down=False),
        )

    def _splits(self, split: Sequence[str]) -> SplitAccountServices:
        async def never(*_: object) -> Any:
            raise AssertionError("every bucket is there, and none is ever short")

        async def there(*_: object) -> None:
            """Do nothing, because every bucket already exists and every group is upgraded."""

        async def find(*_: object) -> SplitMap:
            return known if list(split) == self.split else _map(self.split)

        async def read_remaining(group: int, sources: Sequence[Any], _: float) -> dict[Any, int]:
            amounts = {source: self.groups.remaining(group, name_of(source)) for source in sources}
            return {source: amount for source, amount in amounts.items() if amount is not None}

        async def read_headroom(accounts: Sequence[bytes], *_: object) -> list[tuple[float, float]]:
            return [(0.0, math.inf)] * len(accounts)

        known = _map(split)
        return SplitAccountServices(
            known, there, there, find, read_remaining, read_headroom, never, never, never, never
        )

    async def settle(self) -> None:
        """Wait until all delayed duplicate messages have been delivered."""
        while self._late:
            await asyncio.wait(self._late)

    def heal(self) -> None:
        """Run every group's recovery worker on its open transactions until nothing changes."""
        for overdue in (False, True):
            for _ in range(64):
                before = list(self.groups.groups)
                for at, logged in self.groups.open_states():
                    self._recover(at, logged, overdue)
                if self.groups.groups == before:
                    break

    # ---- message delivery ----

    async def _request(self, group, _method, message, deadline_s, *_):
        self.sent.append((group, parts := list_parts(join_parts(message))))
        self.requests += [(group, len(part.steps)) for part in parts if part.steps]
        runs = [(group, _read_runs(part)) for part in parts if part.fields.kind == peer.PART_KIND_RUNS]
        self.run_requests += runs
        responses = await self._deliver(
            group, lambda: [self.intercept(group, part) or self.serve(group, part) for part in parts], deadline_s
        )
        if parts[0].is_combined:
            response = peer.StepResponse(parts=map(_build_part_response, responses), busy_us=int(self.busy_s * 1e6))
        elif isinstance(responses[0], Fault):
            raise CallFailed(responses[0])
        else:
            response = peer.StepResponse(answers=responses[0], log_index=1)
        return LeaderResponse(response.SerializeToString(), False)

    def serve(self, group: int, part: SentPart) -> bytes | peer.PartResponse:
        """Apply a part in a group, and return its answers. Lookups are declined, so that the router sends probes."""
        if part.fields.kind == peer.PART_KIND_STEPS:
            return self._stepped(group, part.rows, part.fields.payload)
        if part.fields.kind == peer.PART_KIND_RUNS:
            return encode_results(self.runs.apply(group, _read_runs(part)))
        if part.fields.kind == peer.PART_KIND_TRANSFERS:
            results = self._posted(group, as_words(part.rows))
            return serialize_post_response(BatchResponse(results, [], [(group, 1)]), is_packed=True)
        return peer.PartResponse(must_wait=True)

    async def post_local(self, at: int, words: Words, deadline_s: float, *_: object) -> LocalPostResponse:
        """Post rows whose accounts all belong to one group. Like an earlier release, it is never tentative."""
        results = await self._deliver(at, lambda: self._posted(at, words), deadline_s)
        return LocalPostResponse(results, [], 1)

    async def _deliver(self, at: int, act, deadline_s: float):  # type: ignore[no-untyped-def]
        loop, weather, is_sent = asyncio.get_running_loop(), self.weather, False
        while True:
            await asyncio.sleep(self.delays_s.get(at, 0) + self._random.uniform(0, weather.late_s_max))
            if at not in self.down and self._random.random() >= weather.lost:
                answer, is_sent = act(), True
                if self._random.random() < weather.twice:
                    self._again_later(act)
                if self._random.random() >= weather.answer_lost:
                    await asyncio.sleep(self._random.uniform(0, weather.late_s_max))
                    return answer
            if loop.time() + RETRY_S >= deadline_s:
                raise CallFailed(
                    outcome_unknown("no answer") if is_sent else unavailable(Reason.GROUP_UNREACHABLE, "out of reach")
                )
            await asyncio.sleep(RETRY_S)

    def _again_later(self, act) -> None:  # type: ignore[no-untyped-def]
        async def again() -> None:
            await asyncio.sleep(self._random.uniform(0, 20 * self.weather.late_s_max))
            act()

        task = asyncio.create_task(again())
        self._late.add(task)
        task.add_done_callback(self._late.discard)

    # ---- request handling in the groups ----

    def _stepped(self, at: int, rows: bytes, payload: bytes) -> bytes:
        record, said = decode_steps(rows, payload), []
        for order in self._orders(at, record):
            logged, on_record = self.groups.run(at, order)
            said.append(ReportedState(logged, ON_RECORD if on_record else 0, order.transaction.digest))
        return encode_step_responses(build_step_responses(said))

    def _orders(self, at: int, record: StepRecord) -> Iterator[StepCommand]:
        moved, back = dense_amounts(record.rows[:, 6:8], record.amounts)
        for step in record.steps:
            rows = slice(int(step["first_row"]), int(step["first_row"]) + int(step["rows"]))
            kind, data = Step(step["step"]), record.rows[rows].tobytes()
            if kind in STEPS_WITH_ALL_LEGS:
                sides = tuple(LegGroups(*pair) for pair in record.sides[rows].tolist())
                chain = self.groups.chain(
                    data,
                    TransactionPlan(
                        sides, int(step["decider"]), read_resolved_legs(record.amounts, rows.start, rows.stop)
                    ),
                )
                legs = list(range(chain.leg_count))
            else:
                chain = self.groups.chains[bytes(step["digest"])]
                legs = (record.rows[rows, 15] >> np.uint64(48)).tolist()
            assert bytes(step["digest"]) == chain.digest
            amounts, given_back = [0] * chain.leg_count, [0] * chain.leg_count
            for leg, amount, returned in zip(legs, moved[rows].tolist(), back[rows].tolist(), strict=True):
                amounts[leg], given_back[leg] = amount[0] | amount[1] << 64, returned[0] | returned[1] << 64
            carries = kind in (Step.DECIDE, Step.COMMIT, Step.HOLD)
            returned = (given_back[int(step["leg"])],) if kind is Step.EXPIRE else tuple(given_back)
            yield StepCommand(
                kind,
                at,
                chain,
                tuple(amounts) if carries and chain.participants else (),
                returned if any(returned) else (),
                int(step["reason"]),
                int(step["leg"]),
            )

    def _posted(self, at: int, words: Words) -> np.ndarray:  # type: ignore[type-arg]
        results, row = empty_results(len(words)), 0
        while row < len(words):
            last = row
            while int(words[last, 15]) >> 24 & Flag.LINKED:
                last += 1
            results[row : last + 1] = self._posted_chain(at, words[row : last + 1].tobytes())
            row = last + 1
        return results

    def _posted_chain(self, at: int, rows: bytes) -> np.ndarray:  # type: ignore[type-arg]
        own = self.groups.local(rows, at)
        logged, on_record = self.groups.run(at, StepCommand(Step.DECIDE, at, own))
        results = np.zeros(len(rows) // RECORD_BYTES, RESULT_DTYPE)
        assert logged is not None
        if logged.transaction.coordinator != at or not _has_an_id_of(logged, rows):
            results["flags"], results["group"] = ResultFlag.DECIDED_ELSEWHERE, logged.transaction.coordinator
            return results
        results["outcome"], results["group"] = leg_outcomes(own, logged), at
        if logged.transaction.rows == rows and on_record:
            results["flags"] = ResultFlag.REPLAYED
        return results

    def _recover(self, at: int, logged: TransactionState, overdue: bool) -> None:
        states = {at: logged}
        for _ in range(16):
            before = dict(states)
            for order in next_steps(logged.transaction, states, DriverContext(at, overdue)):
                said, _ = self.groups.run(order.group, order._replace(transaction=self._known(order)))
                if said is not None and not contains_original(said.transaction, logged.transaction):
                    states[order.group] = said
            if states == before:
                return

    def _known(self, order: StepCommand):  # type: ignore[no-untyped-def]
        return self.groups.chain(order.transaction.rows, order.transaction.plan)


def _read_runs(part):
    return decode_runs(as_words(bytearray(part.rows)), part.fields.payload)


def _build_part_response(response):
    if isinstance(response, Fault):
        return peer.PartResponse(fault=fault_to_status(response).SerializeToString())
    return peer.PartResponse(answers=response, log_index=1) if isinstance(response, bytes) else response


def _map(split: Sequence[str]) -> SplitMap:
    return SplitMap(SplitEntry(id_of(name), number + 1) for number, name in enumerate(split))


def _has_an_id_of(logged: TransactionState, rows: bytes) -> bool:
    theirs = {logged.transaction.rows[at : at + 16] for at in range(0, len(logged.transaction.rows), RECORD_BYTES)}
    return any(rows[at : at + 16] in theirs for at in range(0, len(rows), RECORD_BYTES))
