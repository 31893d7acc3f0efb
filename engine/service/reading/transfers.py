"""GetTransfers: reads stored transfers and their outcomes from the journal."""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache, partial
from typing import Final, NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

from engine.core.apply.batch_io import ReservationEnd
from engine.core.cross_group.id_claims import read_coordinator_hints
from engine.core.formats.records import (
    CREDIT,
    DEBIT,
    FOLLOWED,
    ID,
    TIMESTAMP,
    Words,
)
from engine.core.formats.status_columns import (
    COMMITTED,
    KNOWN,
    KNOWS_ADJUSTMENT,
    KNOWS_GIVEN_BACK,
    KNOWS_RESERVATION,
    NEEDS_RESERVATION,
    OUTCOME,
    RESERVATION_END,
    REVERSED,
    STATUS_WORDS,
)
from engine.core.kernel.arrays import REMOTE_DEADLINE_COUNT
from engine.core.kernel.u128 import ALL_ONES
from engine.messages.message_codec import ids_to_words
from engine.reading.large_responses import MESSAGES_PER_YIELD
from engine.rpc.faults import NOT_FOUND, Fault, Reason, fault_to_status, with_item_index
from engine.rpc.groups.group_client import ROUTER_CALLER
from engine.rpc.read_batches.queue import BatchHandler, DivideBatch, Read
from engine.rpc.wire.transfers import TransferColumns, encode_records, encode_result_header
from engine.service.reading.accounts import IDS_PER_JOB_MAX, SHORT_IDS_MAX, require_ids
from engine.service.reading.annotations import add_annotations
from engine.service.reading.atomic_reads import CURRENT_STATE, relax_after_barrier, wait_for_expiry
from engine.service.reading.batches import parse_batches, run_shared_job
from engine.service.replica import Replica
from engine.storage.cross_group.open_transactions import REFERENCE_COLUMNS, OpenReferences, find_prepared_until
from engine.storage.journal.row_reader import COORDINATOR
from engine.storage.reading.transfer_lookup import ListedRows, TransferRecords, look_up_ids, look_up_positions
from postingengine.common.amounts import unsigned
from postingengine.v1.finding_pb2 import ListTransfersResponse
from postingengine.v1.posting_service_pb2 import GetTransfersRequest, GetTransfersResponse, TransferAnswer
from postingengine.v1.transfer_pb2 import StoredTransfer
from postingengine.v1.types_pb2 import Consistency, ReadPoint

BATCH_IDS_MAX: Final = 256
"""Maximum number of transfers in one job, so that the job delays payments by only about a millisecond."""


def join_words(words: Words | Sequence[int]) -> int:
    """Combine a low and a high 64-bit word into one integer."""
    return int(words[0]) | int(words[1]) << 64


class EncodedTransfers(NamedTuple):
    """The result of looking up n transfers at one log index. The properties are arrays of shape (n,)."""

    messages: list[bytes]
    """Each transfer's StoredTransfer as field 1 of an enclosing message, or b"" if this group does not store it.

    One of them is therefore a serialized TransferAnswer, and several form a serialized ListTransfersResponse.
    """
    records: TransferRecords
    overdue: OpenReferences
    """The overdue reservations that share an account with one of the requested open reservations.

    Their coordinator has expired them or is about to.
    """
    locks: dict[int, OpenReferences]
    """For the index of each locked original, the prepared transaction that commits, releases or reverses it.

    Another group decides that transaction, and may already have shown its other legs as posted.
    """
    read_at: ReadPoint

    @property
    def may_be_outdated(self) -> bool:
        """Whether another group may have decided to change one of the transfers. See `encode_current_transfers`."""
        return bool(len(self.overdue) or self.locks)

    @property
    def positions(self) -> npt.NDArray[np.int64]:
        """The position of the row that owns each id, or -1."""
        return self._arrange_by_item(self.records.positions, -1)

    @property
    def coordinators(self) -> npt.NDArray[np.int64]:
        """The group that coordinates each transfer, or this group if the transfer is unknown."""
        return self._arrange_by_item(self.records.details[:, COORDINATOR], self.read_at.group)

    @property
    def has_dependents(self) -> npt.NDArray[np.bool_]:
        """Whether each transfer shows the effect of a commit, release, reversal, adjustment or expiry."""
        return self._arrange_by_item((self.records.statuses & _DEPENDENT_BITS).any(axis=1), 0).astype(np.bool_)

    @property
    def is_undecided(self) -> npt.NDArray[np.bool_]:
        """Whether each transfer is prepared here, and still awaits its coordinator's decision."""
        return self._arrange_by_item(self.records.statuses[:, OUTCOME] == 0, 0).astype(np.bool_)

    @property
    def may_expire_remotely(self) -> npt.NDArray[np.bool_]:
        """Whether each transfer is an open reservation that another group coordinates."""
        return self._arrange_by_item(_mask_remote_reservations(self.records, self.read_at.group), 0).astype(np.bool_)

    def parse(self) -> list[StoredTransfer | None]:
        """Return the transfers as protobuf messages, with None for each unknown transfer."""
        transfers = iter(ListTransfersResponse.FromString(b"".join(self.messages)).transfers)
        return [next(transfers) if message else None for message in self.messages]

    def _arrange_by_item(self, values: npt.ArrayLike, default: int) -> npt.NDArray[np.int64]:
        arranged = np.full(len(self.messages), default, np.int64)
        arranged[self.records.items] = values
        return arranged


Encode: TypeAlias = Callable[[Replica, Words], EncodedTransfers]


def encode_transfers(replica: Replica, ids: Words) -> EncodedTransfers:
    """Look up and encode the transfers with `ids`, shape (n, 2). Runs on the apply thread."""
    return _encode(replica, look_up_ids(replica.machine, ids.copy()), len(ids))


def _encode_ignoring_locks(replica: Replica, ids: Words) -> EncodedTransfers:
    """Do the work of `encode_transfers` for a router that plans a chain, which may itself hold the locks."""
    return encode_transfers(replica, ids)._replace(locks={})


def encode_transfers_at(
    replica: Replica, positions: npt.NDArray[np.uint64], times_ns: npt.NDArray[np.uint64], stored: ListedRows | None
) -> EncodedTransfers:
    """Encode the transfers that `look_up_positions` finds, with the timestamps `times_ns`. Runs on the apply thread."""
    records = look_up_positions(replica.machine, positions, stored)
    records.rows[:, TIMESTAMP] = times_ns if len(records.items) == len(times_ns) else times_ns[records.items]
    return _encode(replica, records, len(positions))


def _encode(replica: Replica, records: TransferRecords, item_count: int) -> EncodedTransfers:
    items, positions, rows, requested, is_last_leg, details, statuses = records
    texts = replica.machine.store.texts
    rows = texts.hide_redacted(rows)
    columns = TransferColumns(items, positions, rows, requested, is_last_leg, details[:, COORDINATOR].copy(), statuses)
    messages = encode_records(columns, item_count, replica.identity.group, texts.read_stored_values)
    if texts.annotations.has_states:
        add_annotations(messages, items, rows, replica.machine.store)
    ledger_state = replica.machine.ledger_state
    overdue = _find_overdue(replica, records) if ledger_state.tables.counters[REMOTE_DEADLINE_COUNT] else _NO_REFERENCES
    locks = _find_locks(replica, records) if ledger_state.open_transaction_count else {}
    return EncodedTransfers(messages, records, overdue, locks, replica.read_point())


def _find_locks(replica: Replica, records: TransferRecords) -> dict[int, OpenReferences]:
    machine = replica.machine
    if not (holders := machine.loader.locked_originals.find_holders()):
        return {}
    prepared = find_prepared_until(machine.ledger_state, machine.ledger_state.last_timestamp_ns)
    return {
        item: prepared[prepared[:, 0] == holder]
        for item, transfer_id in zip(records.items.tolist(), records.rows[:, ID : ID + 2], strict=True)
        if (holder := holders.get(transfer_id.tobytes())) is not None
    }


def _mask_remote_reservations(records: TransferRecords, group: int) -> npt.NDArray[np.bool_]:
    """Return which records are open reservations that `group` runs and another group coordinates."""
    is_selected: npt.NDArray[np.bool_] = records.statuses[:, KNOWN] & KNOWS_RESERVATION != 0
    is_selected &= records.statuses[:, RESERVATION_END] == ReservationEnd.OPEN
    is_selected &= records.details[:, COORDINATOR] != group
    return is_selected


def _find_overdue(replica: Replica, records: TransferRecords) -> OpenReferences:
    machine, now_ns = replica.machine, replica.now_ns()
    if not machine.ledger_state.has_overdue_remote_reservation(now_ns):
        return _NO_REFERENCES
    if not len(records.select_needing(NEEDS_RESERVATION)):
        return _NO_REFERENCES
    rows = records.rows[_mask_remote_reservations(records, replica.identity.group)]
    accounts = machine.ledger_state.find_accounts(rows[:, DEBIT : CREDIT + 2].copy().reshape(-1, 2))
    return machine.open_queries.find_overdue_on(accounts[accounts >= 0], now_ns)


def encode_results(messages: Iterable[bytes], first_item: int = 0, coordinator: int | None = None) -> bytes:
    """Return a serialized GetTransfersResponse, without its read point, given `EncodedTransfers.messages`.

    "Not found" names the `coordinator` that probably has the transfer.
    """
    return b"".join(
        [
            encode_result_header(len(message)) + message if message else _encode_not_found(item, coordinator)
            for item, message in enumerate(messages, first_item)
        ]
    )


def _find_claimed_coordinators(replica: Replica, ids: Words, messages: Sequence[bytes]) -> dict[int, int]:
    """Return the coordinators that claims name for the `ids` that this group does not store, by index of the id.

    Runs on the apply thread.
    """
    state = replica.machine.ledger_state
    if not (state.ids_always_unique and state.settings and state.settings.unique_ids) or all(messages):
        return {}
    items = np.array([item for item, message in enumerate(messages) if not message])
    indexes, claims = replica.machine.loader.ids.find_claims(ids[items])
    hints = read_coordinator_hints(claims)
    is_own = (hints >= 0) & state.tables.slot_is_ours[
        state.compute_slots(claims[:, :2].copy())
    ]  # A cutover copies claims.
    return dict(zip(items[indexes[is_own]].tolist(), hints[is_own].tolist(), strict=True))


@lru_cache(maxsize=16_384)  # A request has at most 8190 items.
def _encode_not_found(item: int, coordinator: int | None) -> bytes:
    result = TransferAnswer(fault=fault_to_status(with_item_index(_NOT_FOUND._replace(group=coordinator), item)))
    return GetTransfersResponse(transfers=[result]).SerializeToString()


async def get_transfers(replica: Replica, request: GetTransfersRequest, deadline_s: float) -> GetTransfersResponse:
    """Look up transfers for another part of this replica, as GetTransfers would. Raises `CallFailed`."""
    require_ids(request.ids)
    return GetTransfersResponse.FromString(await _read_in_steps(replica, request, deadline_s))


async def _read_in_steps(
    replica: Replica, request: GetTransfersRequest, deadline_s: float, encode: Encode = encode_transfers
) -> bytes:
    """Return the response to a valid GetTransfers request that may need several jobs. Raises `CallFailed`."""
    ids = ids_to_words(request.ids)
    if len(ids) > IDS_PER_JOB_MAX:
        messages, read_at = await _read_many(replica, ids, request.consistency, deadline_s, encode)
    else:
        ((messages, *_, read_at),) = await _read_chunks(replica, ids, request.consistency, deadline_s, encode)
    parts = []
    for start in range(0, len(messages), MESSAGES_PER_YIELD):
        if start:
            await asyncio.sleep(0)
        parts.append(encode_results(messages[start : start + MESSAGES_PER_YIELD], start))
    return b"".join(parts) + GetTransfersResponse(read_at=[read_at]).SerializeToString()


async def read_transfers(
    replica: Replica, ids: Words, consistency: Consistency, deadline_s: float
) -> tuple[list[StoredTransfer | None], list[ReadPoint]]:
    """Return the transfers with `ids`, shape (n, 2), and the log index and time at which they were read.

    The ids are read in chunks of `IDS_PER_JOB_MAX`, and the second list has one `ReadPoint` per chunk. A transfer that
    this group does not store is None. Raises `CallFailed` if this replica cannot provide the requested consistency.
    """
    chunks = await _read_chunks(replica, ids, consistency, deadline_s, encode_transfers)
    return [transfer for chunk in chunks for transfer in chunk.parse()], [chunk.read_at for chunk in chunks]


async def _read_chunks(
    replica: Replica, ids: Words, consistency: Consistency, deadline_s: float, encode: Encode
) -> list[EncodedTransfers]:
    jobs = (
        partial(encode, replica, ids[start : start + IDS_PER_JOB_MAX]) for start in range(0, len(ids), IDS_PER_JOB_MAX)
    )
    is_short = len(ids) <= SHORT_IDS_MAX
    return [await encode_current_transfers(replica, job, consistency, deadline_s, is_short=is_short) for job in jobs]


async def encode_current_transfers(
    replica: Replica,
    job: Callable[[], EncodedTransfers],
    consistency: Consistency,
    deadline_s: float,
    *,
    is_short: bool,
) -> EncodedTransfers:
    """Run a lookup, and repeat it after overdue reservations have expired and locks have ended. Raises `CallFailed`.

    A stale read waits for nothing.
    """
    transfers = await replica.read(consistency, deadline_s, job, is_short=is_short)
    if consistency.HasField("stale"):
        return transfers
    if len(transfers.overdue):
        await wait_for_expiry(replica, transfers.overdue, deadline_s)
        transfers = await replica.read(CURRENT_STATE, deadline_s, job)
    while transfers.locks:
        await replica.transaction_waiter.require_finished(np.concatenate([*transfers.locks.values()]), deadline_s)
        transfers = await replica.read(CURRENT_STATE, deadline_s, job, is_short=is_short)
    return transfers


async def _read_many(
    replica: Replica, ids: Words, consistency: Consistency, deadline_s: float, encode: Encode
) -> tuple[list[bytes], ReadPoint]:
    """Read a large set of transfers in several apply-thread jobs, and return them all as of one log index.

    A final job rereads the transfers that log records have touched since the first job.
    """
    machine, id_low_words, is_touched = replica.machine, np.unique(ids[:, 0]), np.zeros(len(ids), np.bool_)

    def note(rows: Words) -> None:
        touched_ids = rows[:, [ID, FOLLOWED]].reshape(-1)
        touched_ids = touched_ids[
            id_low_words[np.searchsorted(id_low_words, touched_ids) % len(id_low_words)] == touched_ids
        ]
        if len(touched_ids):
            is_touched[np.isin(ids[:, 0], touched_ids)] = True

    stale_indexes = list[int]()

    def again(is_open: npt.NDArray[np.bool_]) -> EncodedTransfers:
        # Reread undecided transfers too, because the step that ends a transaction may not mention every leg.
        stale_indexes[:] = np.flatnonzero(is_touched | is_open).tolist()
        return encode(replica, ids[stale_indexes])

    # Replace the list instead of changing it, because the apply thread may be iterating over it.
    machine.on_rows = [*machine.on_rows, note]
    try:
        chunks = await _read_chunks(replica, ids, consistency, deadline_s, encode)
        job = partial(again, np.concatenate([chunk.is_undecided for chunk in chunks]))
        consistency = relax_after_barrier(consistency)
        snapshot = await encode_current_transfers(replica, job, consistency, deadline_s, is_short=False)
    finally:
        machine.on_rows = [listener for listener in machine.on_rows if listener is not note]
    messages = [message for chunk in chunks for message in chunk.messages]
    for index, message in zip(stale_indexes, snapshot.messages, strict=True):
        messages[index] = message
    return messages, snapshot.read_at


def read_reserved_total(reservation: StoredTransfer) -> int:
    """Return the amount of a successful reservation after all of its adjustments."""
    return unsigned(reservation.adjusted_amount if reservation.HasField("adjusted_amount") else reservation.moved)


_DEPENDENT_BITS: Final = np.zeros(STATUS_WORDS, np.uint64)
"""The bits of a transfer's status that only a dependent transfer or an expiry sets."""
_DEPENDENT_BITS[[REVERSED, REVERSED + 1, COMMITTED, COMMITTED + 1]] = ALL_ONES
_DEPENDENT_BITS[KNOWN] = KNOWS_GIVEN_BACK | KNOWS_ADJUSTMENT
_NO_REFERENCES: Final[OpenReferences] = np.empty((0, REFERENCE_COLUMNS), np.int64)
_NOT_FOUND: Final = Fault(
    NOT_FOUND, Reason.TRANSFER_NOT_FOUND, "no transfer with that id is stored in this group", field="ids"
)


def build_transfers_handler(replica: Replica) -> BatchHandler:
    """Return the batch handler of GetTransfers."""
    return parse_batches(GetTransfersRequest, lambda request: require_ids(request.ids[:]), partial(_serve, replica))


async def _serve(replica: Replica, reads: list[Read], requests: list[GetTransfersRequest]) -> None:
    """Serve reads of one consistency. A read leaves the batch if it is large or must wait for another group."""
    batch, ids, consistency = list[tuple[Read, GetTransfersRequest, slice]](), list[bytes](), requests[0].consistency
    encode = _encode_ignoring_locks if ROUTER_CALLER in reads[0].metadata else encode_transfers
    for read, request in zip(reads, requests, strict=True):
        if len(own_ids := request.ids[:]) > SHORT_IDS_MAX:
            read.continue_with(_read_in_steps(replica, request, read.deadline_s, encode))
        else:
            batch.append((read, request, slice(len(ids), len(ids) + len(own_ids))))
            ids += own_ids
    if len(ids) > BATCH_IDS_MAX:
        raise DivideBatch
    if not batch:
        return
    id_words = ids_to_words(ids)

    def job() -> tuple[EncodedTransfers, dict[int, int]]:
        transfers = encode(replica, id_words)
        return transfers, _find_claimed_coordinators(replica, id_words, transfers.messages)

    transfers, coordinators = await run_shared_job(replica, [read for read, _, _ in batch], consistency, job)
    read_at = GetTransfersResponse(read_at=[transfers.read_at]).SerializeToString()
    must_wait = None
    if transfers.may_be_outdated and not consistency.HasField("stale"):
        must_wait = transfers.may_expire_remotely & bool(len(transfers.overdue))
        must_wait[list(transfers.locks)] = True
    for read, request, items in batch:
        if must_wait is not None and must_wait[items].any():
            read.continue_with(_read_in_steps(replica, request, read.deadline_s, encode))
        else:
            read.finish(encode_results(transfers.messages[items], 0, coordinators.get(items.start)) + read_at)
