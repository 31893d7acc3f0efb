"""Collects the annotations of a payment, which are stored on any of its legs or on a leg of a later request."""

import asyncio
from contextlib import suppress
from typing import Final, NamedTuple
from uuid import UUID

from apps.console.paging import Page
from apps.console.payment_reading import PaymentReader, WholePayment, is_linked
from apps.console.reading import NothingFound, PageReader
from apps.console.visitors import ReadDenied
from engine.exit_codes import EngineStopped
from postingengine.v1.annotation_pb2 import AnnotationRevision
from postingengine.v1.history_pb2 import GetTransferHistoryRequest, GetTransferHistoryResponse
from postingengine.v1.transfer_pb2 import StoredTransfer

RELATED_REQUESTS_MAX: Final = 1000
"""The most later requests of a payment whose annotations a page shows."""
HISTORIES_MAX: Final = 100
"""The most annotated transfers whose changes a page shows."""
_SUBJECT: Final = "the annotations of the payment's other transfers"


class AnnotationChange(NamedTuple):
    """A change of annotations, with the id of the changed transfer."""

    transfer_id: bytes
    revision: AnnotationRevision


class PaymentAnnotations(NamedTuple):
    """The annotations on the page of one transfer."""

    others: list[StoredTransfer]
    """The payment's other transfers that have annotations."""
    changes: Page[AnnotationChange]
    """The changes to the page's transfer and to the other transfers, newest first."""


async def read_annotations(
    reader: PageReader,
    payments: PaymentReader,
    id: bytes,
    payment: WholePayment | None,
    own: GetTransferHistoryResponse,
) -> PaymentAnnotations:
    """Read the annotations for the page of the transfer `id`, whose history is `own`."""
    related = await _read_related(reader, payments, payment) if payment else []
    others = [record for record in related if record.annotations_version and record.transfer.id != id]
    others.sort(key=lambda record: not record.annotations)

    async def read_history(other_id: bytes) -> tuple[bytes, GetTransferHistoryResponse | None]:
        with suppress(ReadDenied):
            return other_id, await reader.call(_SUBJECT, GetTransferHistoryRequest(id=other_id))
        return other_id, None

    histories = await asyncio.gather(*(read_history(record.transfer.id) for record in others[:HISTORIES_MAX]))
    changes, is_cut = list[AnnotationChange](), len(others) > HISTORIES_MAX
    for transfer_id, history in ((id, own), *histories):
        revisions = history.annotation_changes[:] if history else []
        changes += (AnnotationChange(transfer_id, revision) for revision in revisions)
        is_cut |= bool(revisions) and revisions[0].version > 1
    changes.sort(key=lambda change: (change.revision.timestamp, change.revision.version), reverse=True)
    return PaymentAnnotations(
        [record for record in others if record.annotations], reader.pager.slice("annotations", changes, is_cut=is_cut)
    )


async def _read_related(reader: PageReader, payments: PaymentReader, payment: WholePayment) -> list[StoredTransfer]:
    """Return the transfers of a request, of the payments that it follows, and of their other later requests."""
    records, requests = {record.transfer.id: record for record in payment.chain}, [payment]
    tried_ids = set[bytes]()
    for request in requests:  # The list grows, because a refund follows a commit, which follows a reservation.
        for original_id in (leg.transfer.followed for leg in request.chain):
            if any(original_id) and original_id not in records and original_id not in tried_ids:
                tried_ids.add(original_id)
                with suppress(NothingFound, EngineStopped):  # A refused request can name any id.
                    if original := await payments.read(original_id, RELATED_REQUESTS_MAX):
                        records |= {record.transfer.id: record for record in original.chain}
                        requests.append(original)
    if any(request.state.has_more_changes for request in requests):
        reader.gaps.add(_SUBJECT, f"the payment has more than {RELATED_REQUESTS_MAX:,} later requests")
    change_ids = (UUID(change.id).bytes for request in requests for change in request.state.changes)

    async def read_legs(first: StoredTransfer) -> list[StoredTransfer]:
        with suppress(ReadDenied):
            return (is_linked(first) and await payments.read_chain(first.transfer.id)) or [first]
        return [first]

    with suppress(ReadDenied):
        first_legs = await reader.get_transfers(_SUBJECT, (id for id in change_ids if id not in records))
        for chain in await asyncio.gather(*map(read_legs, first_legs)):
            records |= {record.transfer.id: record for record in chain}
    return list(records.values())
