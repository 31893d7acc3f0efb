"""Packed ListEntries for long statements. It returns journal rows as bytes, without a Python object per entry."""

from typing import Final

import numpy as np

from engine.core.record_objects import NO_ID
from engine.core.records import LAST, LEDGER, Words
from engine.core.texts import Said, names_in
from engine.rpc.page_tokens import make_token, page_size_of
from engine.service.reading.atomic_reads import AS_IT_IS
from engine.service.reading.statements import Statements, account_of, resume_of
from engine.service.replica import Replica
from engine.storage.views.query_types import TIME_MAX, Basis, Page
from engine.storage.views.views import Views
from postingengine.v1.posting_service_pb2 import ListEntriesRequest, ListEntriesResponse
from postingengine.v1.transfer_pb2 import PackedText
from postingengine.v1.types_pb2 import ReadPoint

_LEDGER_ALONE: Final = np.uint64(0xFFFFFFFF)
_CODE_AND_KIND: Final = np.uint64(0xFFFFFF)


async def list_packed(
    replica: Replica, statements: Statements, request: ListEntriesRequest, deadline_s: float
) -> ListEntriesResponse:
    """Read one packed page of a statement in booking order.

    The page tokens also work with `list_entries`. Raises `CallFailed`.
    """
    account, size = account_of(request.account), page_size_of(request.page_size)
    arguments = (account, int(Basis.BOOKED), request.from_time, request.to_time)
    resume = resume_of(request.page_token, arguments)

    def read(views: Views, moment_ns: int) -> Page | None:
        return views.list_entries(account, Basis.BOOKED, request.from_time, moment_ns + 1, size, resume)

    until_ns = (request.to_time or TIME_MAX) - 1
    page = await statements.read_views(account, until_ns, request.consistency, deadline_s, read)
    texts_by_key = dict[bytes, Said]()
    if keys := names_in(page.rows):
        texts_by_key = await replica.read(AS_IT_IS, deadline_s, lambda: replica.machine.store.texts.said(keys))
    covered = page.covered
    response = ListEntriesResponse(
        packed=_as_told(page.rows).tobytes(),
        texts=[_text(key, texts_by_key[key]) for key in keys if key in texts_by_key],
        next_page_token="" if page.resume is None else make_token(arguments, (page.resume.pack(),)),
        read_at=ReadPoint(group=replica.place.group, log_index=covered.log_index, as_of=covered.timestamp_ns),
    )
    statements.tell_age(response.read_at, request.consistency)
    return response


def _as_told(rows: Words) -> Words:
    """Return a copy of the rows, shape (n, 16), with the fields that are not part of a statement entry cleared."""
    entries = rows.copy()
    entries[:, LEDGER] &= _LEDGER_ALONE
    entries[:, LAST] &= _CODE_AND_KIND
    return entries


def _text(name: bytes, said: Said) -> PackedText:
    raw_reference = b"" if said.reference_text or said.reference == NO_ID else said.reference
    return PackedText(
        key=name, reference=raw_reference, reference_text=said.reference_text, description=said.description
    )
