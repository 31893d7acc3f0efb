"""The kinds of work that wait in a group's lane, each with its encoding as a part of a request."""

import asyncio
import struct
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Hashable, Iterator, Sequence
from typing import Any, ClassVar, Final, NamedTuple, Self, TypeAlias

import numpy as np
import numpy.typing as npt

from engine.commit_driver.steps import ANY_PLACEMENT, StepRequestOptions
from engine.core.apply.batch_io import RESULT_DTYPE
from engine.core.cross_group.id_claims import CLAIM_BYTES
from engine.core.cross_group.runs.request import RunRequest, encode_requests
from engine.core.cross_group.runs.results import RunResults, decode_results, split_results
from engine.core.cross_group.states import STEPS_WITH_ALL_LEGS, Step, StepCommand
from engine.core.cross_group.step_record import StepRecord, encode_commands, encode_steps, join_steps, legs_carried
from engine.core.cross_group.step_responses import (
    StepReply,
    StepResponses,
    decode_step_responses,
    read_replies,
    split_step_responses,
)
from engine.core.formats.records import RECORD_BYTES, REFERENCE, Words
from engine.core.formats.texts import extract_reference
from engine.messages.responses import Results
from engine.messages.texts import NO_TEXTS, Texts, select_referenced_texts
from engine.peer.v1 import peer_service_pb2 as peer
from engine.rpc.faults import CallFailed, Fault, Logged, fault_from_status
from engine.rpc.groups.group_client import CALLER_KEY, IDS_CLAIMED, PLAN_FLAGS_KEY, SEARCHES_ORIGINALS
from engine.rpc.wire.posts import split_packed_results
from postingengine.v1.posting_service_pb2 import PostTransfersResponse

STEP_LOAD: Final = 8
"""An ordinary step costs the servers about as much as this many transfers of an array."""

ALL_FIRST: Final = peer.ClaimIdsResponse()

Buffers: TypeAlias = list[bytes | memoryview]
_ASK: Final = Step.ASK
MARK_FIELDS: Final[dict[object, str]] = {IDS_CLAIMED: "ids_claimed", SEARCHES_ORIGINALS: "searches_originals"}
"""The field of `RequestPart` that carries each mark of a call."""


class Origin:
    """The call on whose behalf items are sent, with the properties that all of its items share."""

    is_bulk = False
    """Whether the call is so large that it would delay small calls that shared its requests."""
    hurries_final_steps = False
    """Whether the caller is about to read balances, and would then wait for the final steps."""
    is_cancelled = False
    """Set this after the caller has gone. Its open transactions continue, but no new ones start."""

    def __init__(
        self, sent_as: StepRequestOptions, deadline_s: float, abort_ns: int = 0, texts: Texts = NO_TEXTS
    ) -> None:
        """`deadline_s` is in event loop time. Recovery workers may abort a stuck transaction after `abort_ns` (UTC)."""
        self.sent_as, self.deadline_s, self.abort_ns, self.texts = sent_as, deadline_s, abort_ns, texts
        metadata = dict(sent_as.caller)
        self.identity = str(metadata.pop(CALLER_KEY, ""))
        self.marks = tuple(metadata.items())
        """The request metadata other than the caller's identity."""
        self.plan_flags = int(metadata.pop(PLAN_FLAGS_KEY, 0))
        self.can_combine = all(map(MARK_FIELDS.__contains__, metadata.items()))
        """False if the call has metadata that a combined request cannot carry, such as a trace context."""


class Item(ABC):
    """A piece of work for one group. The lane ends it by calling `receive` exactly once."""

    part_kind: ClassVar[peer.PartKind]
    has_own_request: ClassVar[bool] = True
    """Whether a plain Step request can carry the item. If not, it receives None unless it can be combined."""
    options: Hashable = None
    """Only items with equal options share a part."""
    texts = NO_TEXTS
    final_rows = 0
    """The number of transfers that the item finishes, if no caller waits for it."""
    log_index = 0
    """A log index that includes the group's response."""
    is_sent = is_ended = may_be_logged = False
    queued_s = 0.0

    def __init__(self, origin: Origin, row_count: int, load: int, *, is_open: bool) -> None:
        """`is_open` marks work for transactions that a group has logged. It goes first, under any placement."""
        self.origin, self.deadline_s, self.row_count = origin, origin.deadline_s, row_count
        _, epoch, self.attempt = origin.sent_as
        self.placement_epoch = ANY_PLACEMENT if is_open else epoch
        self.is_retried = is_open
        """Whether the lane sends the item again after a temporary fault."""
        self.size = row_count
        """The item's share of the limit on the size of a part."""
        self.load = load
        """The item's cost, counted in transfers of an array. It also bounds the item's bytes, at 128 per unit."""

    @property
    def step_kinds(self) -> Collection[int]:
        """The protocol steps that the item carries."""
        return ()

    def attach_texts(self, texts: Texts) -> None:
        """Send descriptions, text references and metadata along with the item."""
        self.texts = texts
        self.load += sum(map(len, texts.values())) // RECORD_BYTES

    @abstractmethod
    def receive(self, response: Any) -> None:
        """Take the item's share of the result of `decode`, or a `Fault`."""

    @classmethod
    @abstractmethod
    def encode(cls, items: Sequence[Self]) -> tuple[Buffers, dict[str, Any]]:
        """Return the rows of a part, and the fields of `RequestPart` that depend on its kind."""

    @classmethod
    @abstractmethod
    def decode(cls, items: Sequence[Self], answers: bytes, group: int) -> Sequence[object]:
        """Divide the response to a part among its items. Raises `ValueError` if it cannot be read."""


def needs_texts(command: StepCommand) -> bool:
    """Return whether a step may store transfers that reads show. A withdrawal must pass in a group without a key."""
    is_withdrawal = command.step is Step.ABORT and command.attempt_ns > 0
    return command.step in STEPS_WITH_ALL_LEGS and command.step is not _ASK and not is_withdrawal


class StepItem(Item):
    """One step of one transaction."""

    part_kind = peer.PART_KIND_STEPS

    def __init__(
        self,
        origin: Origin,
        command: StepCommand,
        time_ns: int,
        on_reply: Callable[[StepItem, StepReply | Fault], None],
        *,
        is_open: bool,
    ) -> None:
        rows, has_all_legs = command.transaction.rows, command.step in STEPS_WITH_ALL_LEGS
        row_count = len(rows) // RECORD_BYTES
        if row_count > 1 and not has_all_legs:
            row_count = len(legs_carried(command))
        Item.__init__(self, origin, row_count, STEP_LOAD + row_count, is_open=is_open)
        self.command, self.time_ns, self._on_reply = command, time_ns, on_reply
        if command.step is _ASK:  # A query's read barrier would delay the other steps of its part.
            self.options = self.is_retried = True
        elif origin.texts and needs_texts(command):
            self.attach_texts(select_texts(rows, origin.texts))

    @property
    def step_kinds(self) -> Collection[int]:
        """The item's only step."""
        return (self.command.step,)

    def receive(self, response: StepReply | Fault) -> None:
        """Pass the response to the step's driver."""
        self._on_reply(self, response)

    @classmethod
    def encode(cls, items: Sequence[Self]) -> tuple[Buffers, dict[str, Any]]:
        """Encode the steps in payload version 1."""
        rows, payload = encode_commands([item.command for item in items], [item.time_ns for item in items])
        return [rows], {"payload": payload}

    @classmethod
    def decode(cls, items: Sequence[Self], answers: bytes, group: int) -> list[StepReply]:
        """Return each transaction's state in the group."""
        return read_replies(answers, [item.command.transaction for item in items], group)


class AwaitedItem[Response](Item):
    """An item whose response or fault is the result of a future."""

    def __init__(self, origin: Origin, row_count: int, load: int, *, is_open: bool = False) -> None:
        super().__init__(origin, row_count, load, is_open=is_open)
        self.ended: asyncio.Future[Response | Fault] = asyncio.get_running_loop().create_future()

    def receive(self, response: Response | Fault) -> None:
        """Resolve the future, unless its waiter was cancelled."""
        if not self.ended.done():
            self.ended.set_result(response)

    async def wait(self) -> Response:
        """Return the response. Raises `CallFailed`."""
        if isinstance(response := await self.ended, Fault):
            raise CallFailed(response)
        return response


class QueriesItem(AwaitedItem[StepResponses]):
    """An array of steps that change nothing, such as ASK steps."""

    part_kind = peer.PART_KIND_STEPS

    def __init__(self, origin: Origin, record: StepRecord, *, is_open: bool) -> None:
        super().__init__(origin, len(record.rows), 2 * len(record.rows), is_open=is_open)
        self.record, self.is_retried = record, True

    @classmethod
    def encode(cls, items: Sequence[Self]) -> tuple[Buffers, dict[str, Any]]:
        """Join the queries."""
        record = items[0].record if len(items) == 1 else join_steps([item.record for item in items])
        return [_view_bytes(record.rows)], {"payload": encode_steps(record)}

    @classmethod
    def decode(cls, items: Sequence[Self], answers: bytes, group: int) -> list[StepResponses]:
        """Return the responses as arrays."""
        responses, counts = decode_step_responses(answers), [len(item.record.steps) for item in items]
        _require_count(len(responses.entries), sum(counts))
        return split_step_responses(responses, counts)


class StepsItem(QueriesItem):
    """An array with one step for each of many transactions."""

    def __init__(self, origin: Origin, record: StepRecord, *, is_open: bool) -> None:
        super().__init__(origin, record, is_open=is_open)
        self.is_retried = is_open
        if origin.texts and not STEPS_WITH_ALL_LEGS.isdisjoint(self.step_kinds):
            self.attach_texts(select_referenced_texts(record.rows, origin.texts))

    @property
    def step_kinds(self) -> Collection[int]:
        """The steps in the array."""
        return set(self.record.steps["step"].tobytes())


class RunsItem(AwaitedItem[RunResults]):
    """Runs of plain posts, or their settlements (`engine.core.cross_group.runs`)."""

    part_kind = peer.PART_KIND_RUNS

    def __init__(self, origin: Origin, request: RunRequest, *, is_open: bool) -> None:
        super().__init__(origin, len(request.rows), len(request.rows) + len(request.settlements), is_open=is_open)
        self.request = request
        self.size += -(-request.settled_count // 2)  # A part may settle twice as many transfers as it may carry.
        if origin.texts:
            self.attach_texts(select_referenced_texts(request.rows, origin.texts))

    @property
    def step_kinds(self) -> Collection[int]:
        """The steps of the runs, or COMMIT for settlements."""
        return self.request.step_kinds

    @classmethod
    def encode(cls, items: Sequence[Self]) -> tuple[Buffers, dict[str, Any]]:
        """Join the runs and the settlements, without copying the rows."""
        payload = encode_requests([item.request for item in items])
        return [_view_bytes(item.request.rows) for item in items if item.row_count], {"payload": payload}

    @classmethod
    def decode(cls, items: Sequence[Self], answers: bytes, group: int) -> list[RunResults]:
        """Return each item's positions and skipped transfers."""
        counts = [item.row_count for item in items]
        return list(split_results(decode_results(answers, sum(counts)), counts))


class _EntriesItem[Response](AwaitedItem[Response | None]):
    """An item whose request is a list of fixed-size entries, and has no rows."""

    has_own_request = False

    def __init__(self, origin: Origin, entries: bytes, count: int, load: int) -> None:
        super().__init__(origin, 0, STEP_LOAD + load)
        self._entries, self.size = entries, count

    @classmethod
    def encode(cls, items: Sequence[Self]) -> tuple[Buffers, dict[str, Any]]:
        """List the entries of one call after another."""
        return [], {"payload": b"".join([item._entries for item in items])}


class ClaimsItem(_EntriesItem[peer.ClaimIdsResponse]):
    """Claims of ids that hash to the group's slots."""

    part_kind = peer.PART_KIND_CLAIMS

    def __init__(self, origin: Origin, claims: bytes) -> None:
        count = len(claims) // CLAIM_BYTES
        super().__init__(origin, claims, count, count // 2)

    @classmethod
    def decode(cls, items: Sequence[Self], answers: bytes, group: int) -> list[peer.ClaimIdsResponse]:
        """Return each item's results, which are `ALL_FIRST` if each claim is the first of its id."""
        if not answers:
            return [ALL_FIRST] * len(items)
        response = peer.ClaimIdsResponse.FromString(answers)
        conflicts, is_first, stored_indexes = response.conflicts, response.is_first, response.stored_indexes[:]
        return [
            peer.ClaimIdsResponse(
                conflicts=conflicts[span],
                is_first=is_first[span],
                stored_indexes=[index - span.start for index in stored_indexes if span.start <= index < span.stop],
            )
            for span in _list_spans(items, len(conflicts))
        ]


class TransferOptions(NamedTuple):
    """The fields of `RequestPart` that say how a group must treat local transfers."""

    is_tentative: bool
    is_bulk: bool
    is_shared: bool


class TransfersReply(NamedTuple):
    """A group's response to `n` local transfers, for which it has not waited."""

    results: Results
    moved: Words | None
    """The amounts moved, shape (n, 2), if one of the part's amounts is open."""
    is_in_doubt: npt.NDArray[np.bool_]
    """Whether each transfer has a fault after which it may be logged."""


class TransfersItem(AwaitedItem[TransfersReply | None]):
    """Transfers and chains that run entirely in the group."""

    part_kind, has_own_request = peer.PART_KIND_TRANSFERS, False
    options: TransferOptions

    def __init__(self, origin: Origin, transfers: Words, options: TransferOptions) -> None:
        """`transfers`, shape (n, 16), is sent without being copied, and must never be modified afterwards."""
        super().__init__(origin, len(transfers), STEP_LOAD + len(transfers))
        self._transfers, self.options = transfers, options
        if origin.texts:
            self.attach_texts(select_referenced_texts(transfers, origin.texts))

    @classmethod
    def encode(cls, items: Sequence[Self]) -> tuple[Buffers, dict[str, Any]]:
        """List the transfers of one call after another."""
        return [_view_bytes(item._transfers) for item in items], items[0].options._asdict()

    @classmethod
    def decode(cls, items: Sequence[Self], answers: bytes, group: int) -> list[TransfersReply]:
        """Return each item's results."""
        packed, other_fields = split_packed_results(answers)
        response = PostTransfersResponse.FromString(bytes(other_fields))
        results = np.frombuffer(packed or response.packed_results, RESULT_DTYPE)
        moved = np.frombuffer(response.packed_moved, np.uint64).reshape(-1, 2) if response.packed_moved else None
        is_in_doubt = np.zeros(len(results), np.bool_)
        for entry in response.faults:
            fault = fault_from_status(entry.status)
            is_in_doubt[entry.index] = fault is None or fault.logged is not Logged.NO
        for item in items:
            item.log_index = max((entry.log_index for entry in response.log_indexes), default=0)
        return [
            TransfersReply(results[span], None if moved is None else moved[span], is_in_doubt[span])
            for span in _list_spans(items, len(results))
        ]


class LookupItem(_EntriesItem[list[tuple[Any, ...]]]):
    """A linearizable read of one fixed-size entry per id."""

    entry: ClassVar[struct.Struct]

    def __init__(self, origin: Origin, ids: Sequence[bytes]) -> None:
        super().__init__(origin, b"".join(ids), len(ids), len(ids))
        self.ids = ids

    @classmethod
    def decode(cls, items: Sequence[Self], answers: bytes, group: int) -> list[list[tuple[Any, ...]]]:
        """Return each item's entries."""
        entries = list(cls.entry.iter_unpack(answers))
        return [entries[span] for span in _list_spans(items, len(entries))]


class OriginalsItem(LookupItem):
    """Finds where transfers ran. An entry has a status, both groups, the coordinator and both accounts."""

    part_kind, entry = peer.PART_KIND_ORIGINALS, struct.Struct("<HHHH16s16s")
    MISSING, FOUND = 0, 1
    """With any other status, only a probe can find the transfer."""


class OriginalArrayItem(_EntriesItem[Words]):
    """Does the work of `OriginalsItem` for an array of ids, shape (n, 2). The response has a row of words per id."""

    part_kind = peer.PART_KIND_ORIGINALS

    def __init__(self, origin: Origin, ids: Words) -> None:
        super().__init__(origin, ids.tobytes(), len(ids), len(ids))

    @classmethod
    def decode(cls, items: Sequence[Self], answers: bytes, group: int) -> list[Words]:
        """Return each item's entries."""
        entries = np.frombuffer(answers, np.uint64).reshape(-1, OriginalsItem.entry.size // 8)
        return [entries[span] for span in _list_spans(items, len(entries))]


class AccountFlagsItem(LookupItem):
    """Reads the flags of accounts, including those for velocity limits."""

    part_kind, entry = peer.PART_KIND_ACCOUNT_FLAGS, struct.Struct("<I")
    UNKNOWN = 0xFFFF_FFFF


class SearchClaimsItem(LookupItem):
    """Logs the results of searches for originals. Each of its ids is a whole claim, and an entry is its conflict."""

    part_kind, entry = peer.PART_KIND_SEARCH_CLAIMS, struct.Struct("<B")


def select_texts(rows: bytes, texts: Texts) -> Texts:
    """Do the work of `select_referenced_texts` for the few packed rows of one transaction."""
    selected_texts: Texts = {}
    for offset in range(8 * REFERENCE, len(rows), RECORD_BYTES):
        key = rows[offset : offset + 16]
        while key in texts and key not in selected_texts:
            selected_texts[key] = texts[key]
            key = extract_reference(texts[key])
    return selected_texts


def _view_bytes(rows: Words) -> memoryview:
    return np.ascontiguousarray(rows).reshape(-1).view(np.uint8).data


def _list_spans(items: Sequence[Item], entry_count: int) -> Iterator[slice]:
    _require_count(entry_count, sum(item.size for item in items))
    start = 0
    for item in items:
        yield slice(start, start := start + item.size)


def _require_count(received: int, expected: int) -> None:
    if received != expected:
        raise ValueError(f"a group's response has {received} results, but the request had {expected} items")
