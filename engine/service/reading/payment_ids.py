"""Reads the ids of the requests and payments of journal rows, for statements, searches and events."""

from functools import partial

from engine.core.formats.records import Words, as_records
from engine.service.reading.accounts import IDS_PER_JOB_MAX, SHORT_IDS_MAX
from engine.service.reading.atomic_reads import CURRENT_STATE
from engine.service.replica import Replica
from engine.storage.reading.payment_ids import PaymentIds, Positions, find_follow_up_rows, find_payment_ids


async def read_follow_up_ids(
    replica: Replica, rows: Words, positions: Positions, deadline_s: float
) -> dict[int, PaymentIds]:
    """Return the ids of the rows, shape (n, 16), that do not start a payment, by index. Raises `CallFailed`."""
    ids, all_indexes = dict[int, PaymentIds](), find_follow_up_rows(rows)
    for start in range(0, len(all_indexes), IDS_PER_JOB_MAX):
        indexes = all_indexes[start : start + IDS_PER_JOB_MAX]
        job = partial(find_payment_ids, replica.machine, positions[indexes])
        found = await replica.read(CURRENT_STATE, deadline_s, job, is_short=len(indexes) <= SHORT_IDS_MAX)
        ids.update(zip(indexes.tolist(), found, strict=True))
    return ids


async def read_payment_ids(
    replica: Replica, rows: Words, positions: Positions, deadline_s: float
) -> list[tuple[bytes, bytes]]:
    """Return the request's id and the payment's id of each row, shape (n, 16). Raises `CallFailed`."""
    found = await read_follow_up_ids(replica, rows, positions, deadline_s)
    return [found.get(index) or (id, id) for index, id in enumerate(as_records(rows)["id"].tolist())]
