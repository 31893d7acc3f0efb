"""Serves ListPayments with a search for legs, and a read of each payment that the search finds.

A page examines a bounded number of legs, so its cost does not depend on the size of the ledger. Each payment must be
listed once, although several of its legs can match:

- Without an account, a payment is listed at its first leg.
- With an account, it is listed at the first matching leg that the search returns. The legs of a payment are neighbors
  in an account's list, so the page token needs to hold only the latest payments.
"""

import asyncio
from itertools import batched
from typing import Final

from engine.reading.page_tokens import invalid_token_error, make_token, read_token
from engine.rpc.faults import NOT_FOUND, PERMISSION_DENIED, CallFailed
from postingengine.common.spelling import MisspelledField, format_id, parse_id
from postingengine.v1 import payment_pb2 as api
from postingengine.v1.finding_pb2 import ListTransfersRequest, ListTransfersResponse
from postingengine.v1.transfer_pb2 import (
    TRANSFER_KIND_POST,
    TRANSFER_KIND_RESERVE,
    TRANSFER_KIND_REVERSE,
    StoredTransfer,
)
from router.services.payments import add_payment_names, read_payment
from router.services.service_call import ServiceCall, choose_page_size, parse_period, parse_reference_fields

PAGE_SIZE_DEFAULT: Final = 20
PAGE_SIZE_MAX: Final = 100
SEARCHES_PER_PAGE_MAX: Final = 8
CONCURRENT_READS_MAX: Final = 20
REMEMBERED_PAYMENTS: Final = 8
_RESERVATION_STATUSES: Final = (api.PAYMENT_STATUS_RESERVED, api.PAYMENT_STATUS_RELEASED, api.PAYMENT_STATUS_EXPIRED)
_STATUSES: Final = frozenset(api.PaymentStatus.values()) - {api.PAYMENT_STATUS_PENDING}


async def list_payments(call: ServiceCall, request: api.ListPaymentsRequest) -> api.ListPaymentsResponse:
    """Serve ListPayments. Raises `CallFailed` or `MisspelledField`."""
    size, search = choose_page_size(request.page_size, PAGE_SIZE_DEFAULT, PAGE_SIZE_MAX), _build_search(request)
    arguments, response = (search.SerializeToString(deterministic=True), request.status), api.ListPaymentsResponse()
    search.page_token, seen_ids = _read_cursor(request.page_token, arguments)
    for _ in range(SEARCHES_PER_PAGE_MAX):
        search.page_size = size - len(response.payments)
        page = await call.send("ListTransfers", search, ListTransfersResponse)
        ids, search.page_token = list[bytes](), page.next_page_token
        for leg in page.transfers[:]:
            id = (leg.request_id or (await call.find_payment_ids(leg.transfer.id))[0]) if leg.leg else leg.transfer.id
            if id not in seen_ids and (search.account or id == leg.transfer.id) and _may_match(leg, request.status):
                ids.append(id)
                seen_ids.append(id)
        for chunk in batched(ids, CONCURRENT_READS_MAX, strict=False):
            for payment in await asyncio.gather(*(_read_if_allowed(call, id) for id in chunk)):
                # The search also finds a refund that keeps fees, because that refund posts them.
                if payment is None or payment.legs[0].kind == TRANSFER_KIND_REVERSE:
                    continue
                if request.status in (api.PAYMENT_STATUS_UNSPECIFIED, payment.status):
                    response.payments.append(payment)
        # A short page of legs has used up a search's limit on examined rows, which makes it the slowest kind of page.
        if not search.page_token or len(response.payments) == size or len(page.transfers) < search.page_size:
            break
    if search.page_token:
        remembered = seen_ids[-REMEMBERED_PAYMENTS:] if search.account else []
        response.next_page_token = make_token(arguments, (search.page_token, *remembered))
    if not request.omit_names:
        await add_payment_names(call, response.payments[:])
    return response


def _build_search(request: api.ListPaymentsRequest) -> ListTransfersRequest:
    status, (from_ns, to_ns) = request.status, parse_period(request.start_time, request.end_time)
    if status not in _STATUSES:
        raise MisspelledField("status", "must be a known status, and not that of a pending payment")
    search = ListTransfersRequest(
        account=parse_id(request.account, "account") if request.account else None,
        kinds=[TRANSFER_KIND_RESERVE, *[TRANSFER_KIND_POST] * (status not in _RESERVATION_STATUSES)],
        metadata=request.metadata,
        from_time=from_ns,
        to_time=to_ns,
        with_refusals=not status,
        open_holds=status == api.PAYMENT_STATUS_RESERVED and bool(request.account),
        only_refusals=status == api.PAYMENT_STATUS_REFUSED,
        newest_first=True,
        with_payments=True,
    )
    search.reference, search.reference_text = parse_reference_fields(request.reference)
    if not (request.account or request.reference or request.metadata):
        search.from_time = from_ns or 1  # A search needs a filter.
    return search


def _read_cursor(token: str, arguments: tuple[object, ...]) -> tuple[str, list[bytes]]:
    """Return the token of the search and the ids of the latest payments."""
    search_token, *ids = read_token(token, arguments) if token else [""]
    if not isinstance(search_token, str):
        raise invalid_token_error()
    return search_token, [id for id in ids if isinstance(id, bytes)]


def _may_match(leg: StoredTransfer, status: int) -> bool:
    """Return False if a payment of one leg cannot have a status, which saves its read."""
    if leg.chain_state:
        return True
    if status == api.PAYMENT_STATUS_REFUNDED:
        return not leg.HasField("reversed") or bool(leg.reversed.ByteSize())
    return status != api.PAYMENT_STATUS_RESERVED or bool(leg.remaining.ByteSize())


async def _read_if_allowed(call: ServiceCall, id: bytes) -> api.GetPaymentResponse | None:
    try:
        return await read_payment(call, format_id(id))
    except CallFailed as error:
        if error.fault.code not in (PERMISSION_DENIED, NOT_FOUND):
            raise
        return None
