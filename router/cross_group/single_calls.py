"""Hands a request with one cross-group transfer to its driver through callbacks (`engine.rpc.short_calls`).

A batch needs a dispatcher, several arrays and a task, which take about as long as both log writes together. This entry
checks the transfer with the same functions, starts the same driver, and responds from the callback of the decision.

After an id conflict or an error, the request is posted as a batch, which takes over the driver. If accounts have moved
in the meantime, the batch may choose another plan. The first driver is then like the lost attempt of another router,
and every fault says that the transfer may have been logged.
"""

import asyncio
import logging
import math
import struct
from collections.abc import Awaitable, Callable
from functools import lru_cache, partial
from typing import Final, Protocol, cast

import numpy as np

from engine import short_path
from engine.core.apply.batch_io import RESULT_DTYPE
from engine.core.checks.validation import SingleTransferValidator
from engine.core.cross_group.plan import LegGroups, TransactionPlan, build_transaction
from engine.core.cross_group.states import REFUSED_STATES
from engine.core.cross_group.step_record import Sides
from engine.core.formats.records import RECORD_BYTES, Kind, as_words
from engine.core.outcomes import Outcome, ResultFlag, is_conflict
from engine.core.roles import Role
from engine.core.routing.batch_routing import AccountPairLocator
from engine.failpoints import Failpoint, reach
from engine.rpc.cross_group.lanes import Lanes
from engine.rpc.cross_group.steps import StepRequestOptions
from engine.rpc.cross_group.transaction import Ending, TransactionDriver
from engine.rpc.deadlines import DeadlineWatch
from engine.rpc.faults import CALLER_CANCELLED, CallFailed, Fault, after_unknown
from engine.rpc.grpc.server import Context
from engine.rpc.security.callers import denied_transfers, get_owner_scope, may_post_anything
from engine.rpc.short_calls import CallContinuation, Reply
from engine.rpc.wire.post_requests import FIRST_ATTEMPTS, SINGLE_RECORD_PREFIX
from engine.rpc.wire.post_responses import serialize_log_index, serialize_single_result
from postingengine.ids import is_time_ordered
from router.cross_group.claims import IdClaim
from router.directory import ClusterDirectory
from router.posting.local_posts import mark_faults_in_doubt
from router.posting.network import build_origin
from router.posting.state import PostingState
from router.request_context import ServerContext, caller_metadata
from router.split.split_map import SplitMap

LOG: Final = logging.getLogger(__name__)

HANDOVER_S: Final = 0.05
"""After this time, a shared request continues as a batch, which responds early if a group is unresponsive."""

_ROW_START: Final = len(SINGLE_RECORD_PREFIX)
_ROW_END: Final = _ROW_START + RECORD_BYTES
_DEBIT, _CREDIT, _ACCOUNTS, _KIND_AND_FLAGS = slice(16, 32), slice(32, 48), slice(16, 48), slice(122, 124)
_ID_AND_DEBIT: Final = slice(0, 32)
_ACCEPTED_KINDS: Final = (bytes((Kind.POST, 0)), bytes((Kind.RESERVE, 0)))
_RESULT: Final = struct.Struct("<QQHHI")
_POSTED, _REPLAYED = int(Outcome.POSTED), int(ResultFlag.REPLAYED)
_BEFORE_REPLY, _AFTER_REPLY = Failpoint.ROUTER_BEFORE_REPLY, Failpoint.ROUTER_AFTER_REPLY
_ONLY_ROW: Final = np.zeros(1, np.int64)
_FAILURE_MESSAGE: Final = (
    "a single cross-group post failed with an unexpected error, so its caller must retry with the same id: report "
    "this as a bug"
)

if np.frombuffer(_RESULT.pack(1, 2, 3, 4, 5), RESULT_DTYPE).tolist() != [(1, 2, 3, 4, 5)]:
    raise AssertionError("the two layouts of a result differ")


class BatchPosting(Protocol):
    """The parts of `router.post_handlers.PostHandlers` that a single call uses."""

    directory: ClusterDirectory
    state: PostingState
    lanes: Lanes

    def post(self, request: bytes, deadline_s: float, context: ServerContext) -> Awaitable[bytes]:
        """Post a serialized request as a batch. Raises `CallFailed`."""


class SingleCallHandler:
    """Accepts the single cross-group transfers of all streams. Use it only on the event loop."""

    def __init__(self, posting: BatchPosting, count_result: Callable[[int, int], None]) -> None:
        """`count_result` receives the outcome and the flags of each result."""
        self.posting, self.count_result, self.loop = posting, count_result, asyncio.get_running_loop()
        self.handovers = DeadlineWatch[SingleCall](self.loop, lambda call: call.hand_over())
        self._validator, self._locator = SingleTransferValidator(), AccountPairLocator()

    def accept(self, data: bytes, context: Context, split_map: SplitMap) -> "SingleCall | None":
        """Accept the first attempt of one packed post or reservation without flags."""
        directory, row = self.posting.directory, data[_ROW_START:_ROW_END]
        placement = directory.placement
        pinned = placement.pinned_accounts.homes
        if not (
            placement.single_group is None
            and data[_ROW_END:] in FIRST_ATTEMPTS
            and data.startswith(SINGLE_RECORD_PREFIX)
            and row[_KIND_AND_FLAGS] in _ACCEPTED_KINDS
            and directory.loaded.is_set()
            and not (split_map.splits and (row[_DEBIT] in split_map or row[_CREDIT] in split_map))
            and not (pinned and (row[_DEBIT] in pinned or row[_CREDIT] in pinned))
            and (not directory.unique_ids or self._expects_implicit_claim(row))
        ):
            return None
        homes = self._locator.locate(
            row[_ACCOUNTS], placement.group_of_slot, placement.hash_seed, placement.placement_hash
        )
        if homes is None or homes[0] == homes[1] or not self._validator.is_valid(row) or not short_path.is_taken():
            return None
        return SingleCall(self, data, context, *_plan_between(*homes))

    def _expects_implicit_claim(self, row: bytes) -> bool:
        """Do the work of `router.cross_group.id_claims.expects_implicit_claims` for one packed transfer."""
        placement = self.posting.directory.placement
        groups = self._locator.locate(
            row[_ID_AND_DEBIT], placement.group_of_slot, placement.hash_seed, placement.placement_hash
        )
        return is_time_ordered(row) and groups is not None and groups[0] == groups[1]


class SingleCall:
    """One accepted request. Implements `ShortCall`. Use it only on the event loop."""

    deadline_s = 0.0
    """The event loop time at which a shared request continues as a batch."""
    _reply: Reply | None = None
    _driver: TransactionDriver | None = None
    _continuation: CallContinuation | None = None
    _claim: IdClaim | None = None
    _is_claim_postponed = False

    def __init__(
        self, handler: SingleCallHandler, data: bytes, context: Context, plan: TransactionPlan, sides: Sides
    ) -> None:
        self._handler, self._posting, self._data, self._plan, self._sides = handler, handler.posting, data, plan, sides
        self._context: ServerContext = context

    def start(self, deadline_s: float, reply: Reply) -> None:
        """Claim the transfer's id and send its RESERVE step."""
        self._caller_deadline_s, self._reply = deadline_s, reply
        try:
            if self._begin():
                return
        except Exception:  # The transport that called back must keep serving its other calls.
            LOG.exception(_FAILURE_MESSAGE)
        self.hand_over()

    def cancel(self) -> None:
        """End the call. The transfer still finishes if its RESERVE step was sent."""
        if self._continuation is not None:
            self._continuation.cancel()
        elif (reply := self._detach()) is not None:
            self._end_detached(reply, CALLER_CANCELLED)

    def _begin(self) -> bool:
        """Start the driver, or return False if the transfer must be posted as a batch."""
        posting, state, row = self._posting, self._posting.state, self._data[_ROW_START:_ROW_END]
        self._transfers = transfers = as_words(bytearray(row))
        if not (may_post_anything(self._context) or self._is_allowed()):
            return False
        if state.recent and state.recent.check_and_record_single(transfers, self._sides):
            return False
        state.unfinished.find_running(transfers, 1)  # This marks any background work on the id as a replay.
        if not state.claims.open and state.claims.postponed is None:
            state.claims.postponed, self._is_claim_postponed = self._claim_id, True
        elif not self._claim_id():
            self._release_id()
            return False
        if self._data[_ROW_END:] == FIRST_ATTEMPTS[1]:
            self.deadline_s = self._handler.loop.time() + HANDOVER_S
            self._handler.handovers.add(self)
        caller = (*caller_metadata(self._context), *posting.directory.routing_metadata)
        sent_as = StepRequestOptions(caller, posting.directory.placement.epoch)
        origin = build_origin(sent_as, self._caller_deadline_s)
        self._driver = TransactionDriver(build_transaction(row, self._plan), posting.lanes, origin)
        self._driver.is_alone = self._is_claim_postponed
        self._driver.start(self._on_end)
        return True

    def _is_allowed(self) -> bool:
        if get_owner_scope(self._context, Role.POST, self._caller_deadline_s) is not None:
            return False  # Only a batch can wait for the lookup of an owner.
        try:
            return not denied_transfers(self._context, self._transfers)
        except CallFailed:
            return False

    def _claim_id(self) -> bool:
        """Claim the transfer's id now, and return whether no other transfer in progress conflicts with it."""
        claims = self._posting.state.claims
        if self._is_claim_postponed:
            claims.postponed, self._is_claim_postponed = None, False
        self._claim, conflicts = claims.claim(self._transfers, self._sides)
        return not conflicts

    def _release_id(self) -> None:
        if self._is_claim_postponed:
            self._posting.state.claims.postponed, self._is_claim_postponed = None, False
        elif self._claim is not None:
            self._claim.release()
            self._claim = None

    def _on_end(self, driver: TransactionDriver, ending: Ending) -> None:
        if isinstance(ending, Exception) or ending.transaction is not driver.own or is_conflict(ending.reason):
            self.hand_over(ending)
            return
        outcome, flags = (
            ending.reason if ending.state in REFUSED_STATES else _POSTED,
            _REPLAYED if driver.replayed else 0,
        )
        result = _RESULT.pack(ending.position, ending.timestamp_ns, outcome, flags, self._plan.coordinator)
        (low, high), log_indexes = driver.own.groups, driver.log_indexes
        response = serialize_single_result(result, low, log_indexes.get(low, 0))
        # The callback refers to this object, and a reference cycle per post would need garbage collections.
        reply, self._reply = cast(Reply, self._reply), None
        try:
            reach(_BEFORE_REPLY)
            reply(response + serialize_log_index(high, log_indexes.get(high, 0)))
            reach(_AFTER_REPLY)
        finally:
            self._handler.handovers.discard(self)
            self._release_id()
            self._handler.count_result(outcome, flags)

    # ---- Continuing as a batch ----

    def hand_over(self, ending: Ending | None = None) -> None:
        """Post the request as a batch, which takes over the driver. `ending` is set if the driver has stopped."""
        if (reply := self._detach(ending)) is not None:
            end = partial(self._end_detached, reply)
            self._continuation = CallContinuation(self._post_as_batch(), self._caller_deadline_s, end)

    def _detach(self, ending: Ending | None = None) -> Reply | None:
        """Offer the driver to a batch. Return the callback for the response, or None if it was already sent."""
        reply, self._reply, driver = self._reply, None, self._driver
        self._handler.handovers.discard(self)
        if self._is_claim_postponed:
            self._claim_id()
        if reply is not None and driver is not None:
            ended: asyncio.Future[Ending] = self._handler.loop.create_future()
            while self._handover_key in self._posting.state.handed_over:  # An identical call must not share the key.
                self._caller_deadline_s = math.nextafter(self._caller_deadline_s, 0.0)
            self._posting.state.handed_over[self._handover_key] = driver, ended
            if ending is None:
                driver.on_end = lambda _, later_ending: ended.set_result(later_ending)
            else:
                ended.set_result(ending)
        return reply

    @property
    def _handover_key(self) -> tuple[bytes, float]:
        return self._driver.own.digest if self._driver else b"", self._caller_deadline_s

    async def _post_as_batch(self) -> bytes:
        # The claim on the id is held until the end. It does not block the batch, which posts the same transfer.
        unused_drivers = self._posting.state.handed_over
        try:
            response = await self._posting.post(self._data, self._caller_deadline_s, self._context)
        except CallFailed as error:
            raise CallFailed(
                after_unknown(error.fault) if self._handover_key in unused_drivers else error.fault
            ) from error
        return mark_faults_in_doubt(response) if self._handover_key in unused_drivers else response

    def _end_detached(self, reply: Reply, response: bytes | Fault) -> None:
        if (unused := self._posting.state.handed_over.pop(self._handover_key, None)) is not None:
            unused[0].origin.is_cancelled = True
        if self._claim is not None:
            self._claim.release(None, None if unused is None else _ONLY_ROW)
        reply(response)


@lru_cache(1 << 12)
def _plan_between(participant: int, coordinator: int) -> tuple[TransactionPlan, Sides]:
    sides = np.array([[participant, coordinator]], np.uint16)
    return TransactionPlan((LegGroups(participant, coordinator),), coordinator), sides
