"""ListEntries for long statements: the journal's rows as they are, no object for any of them."""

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
    """Read a page of a statement by time of booking; raises `CallFailed`. Page tokens are those of `list_entries`."""
    account, size = account_of(request.account), page_size_of(request.page_size)
    arguments = (account, int(Basis.BOOKED), request.from_time, request.to_time)
    resume = resume_of(request.page_token, arguments)

    def read(views: Views, moment_ns: int) -> Page | None:
        return views.list_entries(account, Basis.BOOKED, request.from_time, moment_ns + 1, size, resume)

    until_ns = (request.to_time or TIME_MAX) - 1
    page = await statements.read_views(account, until_ns, request.consistency, deadline_s, read)
    said = dict[bytes, Said]()
    if names := names_in(page.rows):
        said = await replica.read(AS_IT_IS, deadline_s, lambda: replica.machine.store.texts.said(names))
    covered = page.covered
    response = ListEntriesResponse(
        packed=_as_told(page.rows).tobytes(),
        texts=[_text(name, said[name]) for name in names if name in said],
        next_page_token="" if page.resume is None else make_token(arguments, (page.resume.pack(),)),
        read_at=ReadPoint(group=replica.place.group, log_index=covered.log_index, as_of=covered.timestamp_ns),
    )
    statements.tell_age(response.read_at, request.consistency)
    return response


def _as_told(rows: Words) -> Words:
    """Return rows, shape (n, 16), with what entries tell alone."""
    told = rows.copy()
    told[:, LEDGER] &= _LEDGER_ALONE
    told[:, LAST] &= _CODE_AND_KIND
    return told


def _text(name: bytes, said: Said) -> PackedText:
    given = b"" if said.reference_text or said.reference == NO_ID else said.reference
    return PackedText(key=name, reference=given, reference_text=said.reference_text, description=said.description)
