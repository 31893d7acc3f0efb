"""Packed ListEntries for long statements. It returns journal rows as bytes, without a Python object per entry."""

from typing import Final

import numpy as np

from engine.core.formats.record_objects import NO_ID
from engine.core.formats.records import LAST_WORD, LEDGER, Words
from engine.core.formats.texts import ResolvedReference, list_text_keys
from engine.core.formats.words import LOW_32_MASK
from engine.rpc.page_tokens import make_token, resolve_page_size
from engine.service.reading.atomic_reads import CURRENT_STATE
from engine.service.reading.statements import StatementReader, parse_statement_cursor, require_account_id
from engine.service.replica import Replica
from engine.storage.views.query_types import TIME_MAX, StatementBasis, StatementPage
from engine.storage.views.views import Views
from postingengine.v1.posting_service_pb2 import ListEntriesRequest, ListEntriesResponse
from postingengine.v1.transfer_pb2 import PackedText

_CODE_AND_KIND_MASK: Final = np.uint64(0xFFFFFF)


async def list_packed(
    replica: Replica, statements: StatementReader, request: ListEntriesRequest, deadline_s: float
) -> ListEntriesResponse:
    """Read one page of an account statement in booking order, with the entries packed as 128-byte rows.

    The page tokens also work with `list_entries`. Raises `CallFailed`.
    """
    account, size = require_account_id(request.account), resolve_page_size(request.page_size)
    arguments = (account, int(StatementBasis.BOOKED), request.from_time, request.to_time)
    cursor = parse_statement_cursor(request.page_token, arguments)

    def read(views: Views, final_ns: int) -> StatementPage | None:
        return views.list_entries(account, StatementBasis.BOOKED, request.from_time, final_ns + 1, size, cursor)

    until_ns = (request.to_time or TIME_MAX) - 1
    page = await statements.read_views(account, until_ns, request.consistency, deadline_s, read, needs_save=False)
    texts_by_key = dict[bytes, ResolvedReference]()
    if keys := list_text_keys(page.rows):
        texts_by_key = await replica.read(
            CURRENT_STATE, deadline_s, lambda: replica.machine.store.texts.read_texts(keys)
        )
    return ListEntriesResponse(
        packed=_mask_internal_fields(page.rows).tobytes(),
        texts=[_build_packed_text(key, texts_by_key[key]) for key in keys if key in texts_by_key],
        next_page_token="" if page.next_cursor is None else make_token(arguments, (page.next_cursor.pack(),)),
        read_at=statements.build_read_point(page.covered, request.consistency),
    )


def _mask_internal_fields(rows: Words) -> Words:
    """Return a copy of journal rows, shape (n, 16), in which every field that a statement entry does not show
    is zero.
    """
    entries = rows.copy()
    entries[:, LEDGER] &= LOW_32_MASK
    entries[:, LAST_WORD] &= _CODE_AND_KIND_MASK
    return entries


def _build_packed_text(key: bytes, texts: ResolvedReference) -> PackedText:
    raw_reference = b"" if texts.reference_text or texts.reference == NO_ID else texts.reference
    return PackedText(
        key=key,
        reference=raw_reference,
        reference_text=texts.reference_text,
        description=texts.description,
        metadata=dict(texts.metadata),
    )
