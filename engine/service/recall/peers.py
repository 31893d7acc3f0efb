"""A leader's requests during a recall: reading the buckets of all groups, and moving money between them."""

import asyncio
import logging
import secrets
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

import numpy as np

from engine.commit_driver.steps import ANY_PLACEMENT, StepRequestOptions, send_steps
from engine.core.bounds import ID_BYTES
from engine.core.cross_group.driver import next_steps
from engine.core.cross_group.plan import LegGroups, PlannedTransaction, TransactionPlan, build_transaction
from engine.core.cross_group.states import StepCommand, TransactionState, took_effect
from engine.core.cross_group.step_record import build_steps, step_time_ns
from engine.core.cross_group.step_responses import read_states
from engine.core.formats.record_objects import Event, pack
from engine.core.formats.records import Kind
from engine.core.split.buckets import AccountPresence, BucketReport, parse_bucket_report, view_bucket_states
from engine.core.split.pools import AccountSide, BucketBalances
from engine.formatting import NS_PER_S
from engine.host.shared_tasks import start_shared_task
from engine.pacing.backoff import Backoff
from engine.peer.v1.peer_service_pb2 import MakeBucketsRequest, ReadBucketsRequest, ReadBucketsResponse
from engine.rpc.faults import CallFailed, deadline_passed
from engine.rpc.groups.group_client import CALLER_KEY, GroupClient, epoch_metadata
from engine.service.pipeline.kinds import wrap_steps
from engine.service.pipeline.steps import join_responses
from engine.service.pipeline.write import Caller
from engine.service.replica_core import ReplicaCore

LOG: Final = logging.getLogger(__name__)

READ_BUCKETS: Final = "/engine.peer.v1.PeerService/ReadBuckets"
MAKE_BUCKETS: Final = "/engine.peer.v1.PeerService/MakeBuckets"
REPEAT_AFTER_S: Final = 1.0
"""The time after which an unanswered request is sent again. It doubles with each copy."""
REQUEST_S_MAX: Final = 30.0
"""How long a recall waits for one group."""
MOVES_MAX: Final = 4096
"""The maximum number of moves that one leader has in progress."""


class Reading:
    """The responses of the groups to one read of some accounts' buckets."""

    def __init__(self, groups: list[int]) -> None:
        self._groups = groups
        self.responses = dict[int, ReadBucketsResponse]()
        self.reports = dict[bytes, dict[int, BucketReport]]()
        """The buckets that the groups have reported, by account and group."""

    def add(self, group: int, response: ReadBucketsResponse) -> None:
        """Add the response of one group."""
        self.responses[group], undecided_amounts = response, response.undecided
        for index, entry in enumerate(view_bucket_states(response.buckets)):
            if (report := parse_bucket_report(entry)).presence is AccountPresence.BUCKET:
                undecided = int.from_bytes(undecided_amounts[ID_BYTES * index : ID_BYTES * (index + 1)], "little")
                bucket = report.bucket._replace(undecided=undecided)
                self.reports.setdefault(entry["id"].tobytes(), {})[group] = report._replace(bucket=bucket)

    @property
    def is_complete(self) -> bool:
        """Whether every group has responded."""
        return len(self.responses) == len(self._groups)

    @property
    def silent_groups(self) -> list[int]:
        """The groups that have not responded."""
        return [group for group in self._groups if group not in self.responses]

    def list_buckets(self, account: bytes) -> list[BucketBalances]:
        """Return the reported buckets of an account, in the order of their groups."""
        return [report.bucket for _, report in sorted(self.reports.get(account, {}).items())]


ReadLocal = Callable[[ReadBucketsRequest, float], Coroutine[Any, Any, ReadBucketsResponse]]
"""A function that serves a read of buckets in this replica, by a deadline on the event loop's clock."""


class Connections(NamedTuple):
    """The means by which a leader reaches the buckets of other groups and its own."""

    client_of: Callable[[int], GroupClient]
    read_local: ReadLocal


class _Move(NamedTuple):
    """A move between two buckets, with the states that their groups have reported."""

    transaction: PlannedTransaction
    states: dict[int, TransactionState]
    is_posted: asyncio.Future[bool]


class BucketPeers:
    """Sends the requests of one leader's recalls. Use it only on the event loop."""

    def __init__(self, replica: ReplicaCore, connections: Connections) -> None:
        self._replica, self._connections, self._group = replica, connections, replica.identity.group
        self.identity = f"recall of group {self._group}"
        self._tasks = set[asyncio.Task[Any]]()
        self._unsent_moves = dict[TransactionPlan, list[_Move]]()
        """The moves that began in this iteration of the event loop. Those with the same plan share their requests."""
        self._open_move_count = 0
        self.silent_groups = list[int]()
        """The groups that the latest reading is still waiting for, or ended without."""
        self.move_count = 0
        """The number of moves that this replica has posted."""

    def stop(self) -> None:
        """Cancel all requests. Recovery workers finish the moves that are open."""
        for task in self._tasks:
            task.cancel()

    def _list_groups(self) -> list[int]:
        return sorted({slot_range.group for slot_range in self._replica.settings().slots})

    def _start[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        task = start_shared_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def read(
        self, request: ReadBucketsRequest, timeout_s: float, is_enough: Callable[[Reading], bool], grace_s: float
    ) -> Reading:
        """Send a read to all groups, and return the responses that arrive within `timeout_s`.

        After `grace_s`, the reading also ends as soon as it `is_enough`. Raises `CallFailed`.
        """
        loop, groups = asyncio.get_running_loop(), self._list_groups()
        reading, started_s = Reading(groups), loop.time()
        pending = {self._start(self.read_group(group, request)): group for group in groups}
        try:
            while pending and (waited_s := loop.time() - started_s) < timeout_s:
                if waited_s >= grace_s:
                    self.silent_groups = reading.silent_groups
                    if is_enough(reading):
                        break
                wait_s = (grace_s if waited_s < grace_s else timeout_s) - waited_s
                done, _ = await asyncio.wait(pending, timeout=max(wait_s, 1e-3), return_when=asyncio.FIRST_COMPLETED)
                for task in sorted(done, key=pending.__getitem__):
                    group = pending.pop(task)
                    try:
                        reading.add(group, task.result())
                    except CallFailed as error:
                        LOG.debug("group %d did not report its buckets: %s", group, error)
        finally:
            for task in pending:
                task.cancel()
        self.silent_groups = reading.silent_groups
        return reading

    def notify(self, request: ReadBucketsRequest) -> None:
        """Send a read to all groups for its side effect, without waiting for the responses."""
        deadline_s = asyncio.get_running_loop().time() + REPEAT_AFTER_S
        for group in self._list_groups():
            self._start(self._send_read(group, request, self._replica.placement_epoch, deadline_s))

    async def send_to_other_buckets(self, rows: Sequence[bytes], timeout_s: float) -> list[int]:
        """Have all other groups log BUCKET records, and return the groups that fail or exceed `timeout_s`."""
        cluster_id, metadata = self._replica.identity.config.cluster_id, ((CALLER_KEY, self.identity),)

        async def send(group: int, deadline_s: float) -> bytes:
            request = MakeBucketsRequest(cluster_id=cluster_id, group=group, rows=b"".join(rows), attempt=1)
            client = self._connections.client_of(group)
            return await client.call(MAKE_BUCKETS, request.SerializeToString(), deadline_s, metadata)

        other_groups = (group for group in self._list_groups() if group != self._group)
        requests = {group: self._start(_repeat_until_answered(partial(send, group))) for group in other_groups}
        try:
            if requests:
                await asyncio.wait(requests.values(), timeout=timeout_s)
            return [
                group for group, task in requests.items() if not task.done() or task.cancelled() or task.exception()
            ]
        finally:
            for request in requests.values():
                request.cancel()

    def find_home(self, account: bytes) -> int:
        """Return the home group of an account."""
        ids = np.frombuffer(account, np.uint64).reshape(1, 2).copy()
        return int(self._replica.machine.ledger_state.find_homes(ids)[0])

    def read_group(self, group: int, request: ReadBucketsRequest) -> Coroutine[Any, Any, ReadBucketsResponse]:
        """Read the buckets of one group. Raises `CallFailed`."""
        return _repeat_until_answered(partial(self._send_read, group, request, self._replica.placement_epoch))

    async def _send_read(
        self, group: int, request: ReadBucketsRequest, epoch: int, deadline_s: float
    ) -> ReadBucketsResponse:
        """Read one group's buckets. A group with a later placement fails the read, because a bucket is missing."""
        request.copies_blocks = True
        if group == self._group:
            return await self._connections.read_local(request, deadline_s)
        addressed_request = ReadBucketsRequest(cluster_id=self._replica.identity.config.cluster_id, group=group)
        addressed_request.MergeFrom(request)
        metadata = ((CALLER_KEY, self.identity), *epoch_metadata(epoch))
        client = self._connections.client_of(group)
        return ReadBucketsResponse.FromString(
            await client.call(READ_BUCKETS, addressed_request.SerializeToString(), deadline_s, metadata)
        )

    def start_move(
        self, source: BucketReport, destination: BucketReport, side: AccountSide, amount: int
    ) -> asyncio.Future[bool]:
        """Start moving an amount that can be spent on `side`. The future says whether the destination has received it.

        The destination is the coordinator, so it has the money after two steps.
        """
        is_posted: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        if self._open_move_count >= MOVES_MAX:
            is_posted.set_result(False)
            return is_posted
        debit, credit = (source, destination) if side is AccountSide.DEBIT else (destination, source)
        move = Event(
            id=secrets.token_bytes(ID_BYTES),
            kind=Kind.POST,
            debit=debit.share_id,
            credit=credit.share_id,
            amount=amount,
            ledger=source.ledger,
            code=source.code,
        )
        plan = TransactionPlan((LegGroups(debit.bucket.group, credit.bucket.group),), destination.bucket.group)
        if plan not in self._unsent_moves:
            self._start(self._drive_moves(plan))
        self._unsent_moves.setdefault(plan, []).append(_Move(build_transaction(pack(move), plan), {}, is_posted))
        self._open_move_count += 1
        return is_posted

    async def _drive_moves(self, plan: TransactionPlan) -> None:
        moves = active_moves = self._unsent_moves.pop(plan)
        abort_ns = self._replica.now_ns() + int(REQUEST_S_MAX * NS_PER_S)
        try:
            while active_moves:
                active_moves = await self._advance_moves(active_moves, abort_ns)
        except CallFailed as error:
            LOG.info(
                "transfers between the buckets of a split account did not finish, so the recovery workers will "
                "finish them: %s",
                error,
            )
        finally:
            self._open_move_count -= len(moves)
            for move in moves:
                if not move.is_posted.done():
                    move.is_posted.set_result(False)

    async def _advance_moves(self, moves: Sequence[_Move], abort_ns: int) -> list[_Move]:
        """Send the next step of each move, and return the moves that made progress. Raises `CallFailed`."""
        steps_by_group, advanced_moves = dict[int, list[tuple[_Move, StepCommand]]](), list[_Move]()
        for move in moves:
            if commands := next_steps(move.transaction, move.states):
                steps_by_group.setdefault(commands[0].group, []).append((move, commands[0]))
        for group, steps in steps_by_group.items():
            times_ns = [step_time_ns(command, move.states, abort_ns) for move, command in steps]
            send = partial(self._send_steps, group, [command for _, command in steps], times_ns)
            for (move, _), state in zip(steps, await _repeat_until_answered(send), strict=True):
                if state is not None and state != move.states.get(group):
                    move.states[group] = state
                    advanced_moves.append(move)
                    if group == move.transaction.coordinator and not move.is_posted.done():
                        move.is_posted.set_result(took_effect(state))
                        self.move_count += took_effect(state)
        return advanced_moves

    async def _send_steps(
        self, group: int, commands: Sequence[StepCommand], times_ns: Sequence[int], deadline_s: float
    ) -> list[TransactionState | None]:
        """Send steps under any placement, because a cutover may be waiting for the transaction that needs them."""
        record = build_steps(commands, times_ns)._replace(compact=True)
        if group == self._group:
            responses = join_responses(
                await self._replica.submit(wrap_steps(record, Caller(self.identity, 1), deadline_s))
            )
        else:
            client, cluster_id = self._connections.client_of(group), self._replica.identity.config.cluster_id
            options = StepRequestOptions(((CALLER_KEY, self.identity),), ANY_PLACEMENT)
            responses = (
                await send_steps(client, cluster_id, record._replace(compact=False), options, deadline_s)
            ).answers
        return read_states(responses, [command.transaction for command in commands], group)


async def _repeat_until_answered[T](send: Callable[[float], Coroutine[Any, Any, T]]) -> T:
    """Send an idempotent request, and return the first response to any of its copies. Raises `CallFailed`.

    Earlier copies stay in flight, so that a lost request costs little time and a slow group can still respond.
    """
    loop, copies, backoff = asyncio.get_running_loop(), list[asyncio.Task[T]](), Backoff(REPEAT_AFTER_S)
    deadline_s = loop.time() + REQUEST_S_MAX
    try:
        while (remaining_s := deadline_s - loop.time()) > 0:
            copies.append(asyncio.create_task(send(deadline_s)))
            await asyncio.wait(copies, timeout=min(backoff.take_s(), remaining_s), return_when=asyncio.FIRST_COMPLETED)
            if finished := next((copy for copy in copies if copy.done()), None):
                return finished.result()
        raise CallFailed(deadline_passed("the group did not respond in time; retry"))
    finally:
        for copy in copies:
            if not copy.cancel() and not copy.cancelled():
                copy.exception()


async def advance_past(replica: ReplicaCore, remote_times_ns: Sequence[int]) -> None:
    """Make this group's later records follow other groups' records in time. Raises `CallFailed`.

    A restore to a point in time keeps each group's records up to that time, so a record should not be earlier than the
    records that justify it. The time of a group that is far ahead is ignored, because no write waits for the clocks.
    """
    to_ns = max((time_ns for time_ns in remote_times_ns if replica.clock.stamp_ns(time_ns) >= time_ns), default=0)
    if max(replica.now_ns(), replica.machine.ledger_state.last_timestamp_ns) < to_ns:
        await replica.pipeline.advance_time(to_ns)
