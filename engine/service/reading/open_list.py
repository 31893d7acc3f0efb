"""ListOpen: what is open in one group, a page at a time: cross-group transactions, then reservations, oldest first."""

import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.cross_group.plan import Side
from engine.core.kernel.arrays import RESERVATION_HIGH
from engine.core.ledger_state import Book
from engine.core.record_objects import Event, unpack
from engine.core.records import RECORD_WORDS, Words
from engine.rpc.message_codec import id_if_any
from engine.rpc.page_tokens import PAGE_SIZE_MAX, make_token, not_ours, page_size_of, read_token
from engine.service.reading.accounts import IDS_PER_JOB_MAX
from engine.service.reading.atomic_reads import AS_IT_IS, tell_texts, until_expired
from engine.service.replica import Replica
from engine.storage.cross_group.open_transactions import OpenAt, OpenChain, holds_behind
from postingengine.amounts import uint128
from postingengine.v1.admin_service_pb2 import ListOpenRequest, ListOpenResponse, OpenLeg, OpenReservation
from postingengine.v1.admin_service_pb2 import OpenChain as OpenChainMessage
from postingengine.v1.transfer_pb2 import TransferKind
from postingengine.v1.types_pb2 import Consistency, ReadPoint

CHAINS: Final = 0
RESERVATIONS: Final = 1
_TIMESTAMP: Final = 11
_POSITION: Final = 12
_NO_ROWS: Final[Words] = np.empty((0, RECORD_WORDS), np.uint64)
LINEARIZABLE: Final = Consistency(linearizable=Consistency.Linearizable())
ROWS_PER_JOB_MAX: Final = 1 << 17
"""Of the table of reservations: with more, a page is found by several jobs, as posts wait for each."""
_OPEN: Final = 15
DUE_NS_MAX: Final = 3 * 10**9
"""A group that is well tells another one of an expiry sooner."""


WaitsFor = Callable[[bytes], frozenset[int]]
"""By chain id: the groups that did not answer the recovery worker when it drove the chain last."""


class _Page(NamedTuple):
    """A part of the list."""

    chains: list[OpenChain]
    reservations: Words
    next: tuple[int, int] | None
    """Where the next page goes on: which of the lists, behind which position; None at the end."""
    read_at: ReadPoint
    wanted: tuple[int, int] | None = None
    """Where the reservations are yet to be found: behind which position, and how many."""


async def list_open(
    replica: Replica, waits_for: WaitsFor, request: ListOpenRequest, deadline_s: float
) -> ListOpenResponse:
    """Read a page; raises `CallFailed` on a token of other arguments."""
    group, arguments = replica.place.group, tuple(sorted(request.groups))
    size = page_size_of(request.page_size)
    begin = _place(read_token(request.page_token, arguments)) if request.page_token else (CHAINS, -1)
    if request.groups and group not in request.groups:
        return ListOpenResponse()
    await until_expired(replica, await replica.read(LINEARIZABLE, deadline_s, partial(_just_due, replica)), deadline_s)
    page = await replica.read(AS_IT_IS, deadline_s, lambda: _page(replica, *begin, size))
    if page.wanted is not None:
        page = await _with_reservations(replica, page, *page.wanted, deadline_s)
    bodies = await _bodies(replica, page.reservations[:, _POSITION], deadline_s)
    now_ns = time.time_ns()
    response = ListOpenResponse(
        reservations=[
            _reservation(row, body, group, now_ns) for row, body in zip(page.reservations, bodies, strict=True)
        ],
        chains=[_chain(opened, group, waits_for, now_ns) for opened in page.chains],
        next_page_token="" if page.next is None else make_token(arguments, page.next),
        read_at=[page.read_at],
        placement_epoch=replica.placement_epoch,
    )
    legs = (leg for one in response.chains for leg in one.legs)
    await tell_texts(replica, (*response.reservations, *legs), deadline_s)
    return response


def _just_due(replica: Replica) -> OpenAt:
    """Return the holds that another group has just let expire; none while older ones show that a group is away. On the
    apply thread."""
    machine, now_ns = replica.machine, replica.now_ns()
    return machine.overdue(0 if machine.book.has_far_due(now_ns - DUE_NS_MAX) else now_ns)


def _page(replica: Replica, which: int, after: int, size: int) -> _Page:
    """Copy the `size` oldest entries behind a place. On the apply thread."""
    chains: list[OpenChain] = []
    if which == CHAINS:
        chains = _within_legs(replica.machine.open_chains(after, size + 1), size)
        if chains and replica.machine.open_chains(chains[-1].logged.position, 1):
            return _Page(chains, _NO_ROWS, (CHAINS, chains[-1].logged.position), replica.read_point())
        after = -1
    left = size - len(chains)
    if int(replica.machine.book.tables.counters[RESERVATION_HIGH]) > ROWS_PER_JOB_MAX:
        return _Page(chains, _NO_ROWS, None, replica.read_point(), (after, left))
    rows = holds_behind(replica.machine.book, after, left + 1)
    chosen = rows[:left]
    going_on = (RESERVATIONS, int(chosen[-1, _POSITION]) if left else -1) if len(rows) > left else None
    return _Page(chains, chosen, going_on, replica.read_point())


async def _with_reservations(replica: Replica, page: _Page, after: int, count: int, deadline_s: float) -> _Page:
    """Add the `count` oldest reservations behind a position: they were there when the page was asked for, but for those
    that have ended since."""
    found, first = np.empty((2, 0), np.int64), 0
    while True:
        job = partial(_oldest_among, replica.machine.book, first, after, count + 1)
        part, is_last = await replica.read(AS_IT_IS, deadline_s, job)
        found = np.concatenate((found, part), axis=1)
        found = found[:, np.argsort(found[0], kind="stable")[: count + 1]]
        first += ROWS_PER_JOB_MAX
        if is_last:
            break
    chosen = found[:, :count]
    rows = await replica.read(AS_IT_IS, deadline_s, partial(_still_open, replica.machine.book, chosen))
    going_on = (RESERVATIONS, int(chosen[0, -1]) if count else -1) if found.shape[1] > count else None
    return page._replace(reservations=rows, next=going_on, wanted=None)


def _oldest_among(book: Book, first: int, after: int, count: int) -> tuple[npt.NDArray[np.int64], bool]:
    """Return positions and rows, shape (2, n), of the oldest reservations behind a position among some rows of the
    table, and whether these are the last ones. On the apply thread."""
    high = int(book.tables.counters[RESERVATION_HIGH])
    table = book.tables.reservations[first : min(first + ROWS_PER_JOB_MAX, high)]
    which = np.flatnonzero((table[:, _POSITION] >= np.uint64(after + 1)) & (table[:, _OPEN] != 0))
    positions = table[which, _POSITION].astype(np.int64)
    oldest = np.argsort(positions, kind="stable")[:count]
    return np.stack((positions[oldest], which[oldest] + first)), first + ROWS_PER_JOB_MAX >= high


def _still_open(book: Book, found: npt.NDArray[np.int64]) -> Words:
    """Copy those of these reservations, by positions and rows, that are open still. On the apply thread."""
    rows: Words = book.tables.reservations[found[1] % len(book.tables.reservations)]
    still: Words = rows[(rows[:, _POSITION].astype(np.int64) == found[0]) & (rows[:, _OPEN] != 0)]
    return still


async def _bodies(replica: Replica, positions: Words, deadline_s: float) -> Iterator[Event]:
    """Read the RESERVEs at ascending positions, by several jobs: the apply thread has records to apply in between."""
    rows = [_NO_ROWS]
    for first in range(0, len(positions), IDS_PER_JOB_MAX):
        part = positions[first : first + IDS_PER_JOB_MAX]
        job = partial(replica.machine.loader.stored_at, part)
        rows.append((await replica.read(AS_IT_IS, deadline_s, job)).rows)
    return unpack(np.concatenate(rows).tobytes())


def _within_legs(chains: list[OpenChain], size: int) -> list[OpenChain]:
    """Cut a page before it has more legs than it may have entries; one chain alone may."""
    legs = np.cumsum([opened.logged.chain.legs for opened in chains])
    return chains[: max(1, int(np.searchsorted(legs, PAGE_SIZE_MAX, "right")))][:size]


def _chain(opened: OpenChain, group: int, waits_for: WaitsFor, now_ns: int) -> OpenChainMessage:
    logged = opened.logged
    return OpenChainMessage(
        id=logged.chain.chain_id,
        group=group,
        decider=logged.chain.decider,
        groups=logged.chain.groups,
        waits_for=sorted(waits_for(logged.chain.chain_id)) or [logged.chain.decider],
        timestamp=logged.timestamp_ns,
        deadline=opened.deadline_ns,
        age_ns=max(0, now_ns - logged.timestamp_ns),
        position=logged.position,
        legs=[
            _leg(event, side, amount)
            for event, side, amount in zip(
                unpack(logged.chain.rows), logged.chain.plan.sides, logged.amounts, strict=True
            )
        ],
    )


def _leg(event: Event, side: Side, amount: int) -> OpenLeg:
    return OpenLeg(
        id=event.id,
        kind=TransferKind.Name(event.kind),
        debit_account=event.debit,
        credit_account=event.credit,
        ledger=event.ledger,
        amount=uint128(amount),
        debit_group=side.debit,
        credit_group=side.credit,
        code=event.code,
        reference=id_if_any(event.reference),
    )


def _reservation(row: Words, body: Event, group: int, now_ns: int) -> OpenReservation:
    identities = row[0:6].tobytes()
    decider = int(row[14]) >> 32 & 0xFFFF
    return OpenReservation(
        id=identities[0:16],
        debit_account=identities[16:32],
        credit_account=identities[32:48],
        ledger=int(row[14]) & 0xFFFFFFFF,
        amount=uint128(int(row[8]) | int(row[9]) << 64),
        remaining=uint128(int(row[6]) | int(row[7]) << 64),
        timestamp=int(row[_TIMESTAMP]),
        deadline=int(row[10]),
        age_ns=max(0, now_ns - int(row[_TIMESTAMP])),
        group=group,
        position=int(row[_POSITION]),
        decider=decider - 1 if decider else group,
        code=body.code,
        reference=id_if_any(body.reference),
    )


def _place(state: list[object]) -> tuple[int, int]:
    if len(state) == 2:
        which, position = state
        if isinstance(which, int) and isinstance(position, int):
            return which, position
    raise not_ours()
