"""Compares each owner's event streams and searches with the filtered results of a caller that may read everything."""

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any, Final

from google.protobuf.json_format import MessageToDict
from google.protobuf.text_format import MessageToString

from postingengine.events import Event, EventBatch, EventKind
from postingengine.v1.finding_pb2 import ListAccountsRequest, ListTransfersRequest
from tests.checker.caller import read_pages
from tests.checker.lifecycle.deployment import Deployment
from tests.checker.lifecycle.events import read_events
from tests.checker.violations import require_equal
from tests.equality.cluster import ROUTER
from tests.equality.play import name_of

PAGE_SIZE: Final = 3
SEARCHES_PER_FILTER_MAX: Final = 2
COUNTS: Final = Counter[str]()
"""The number of compared events, entries and transfers, which shows that seeds reach the comparison."""


async def check_owners_books(cluster: Deployment, batches: list[EventBatch]) -> None:
    """Check an idle cluster, given all of its events. Without owners, this sends no request. Raises `Violation`."""
    owners = {event.account: event.owner for batch in batches for event in batch if event.owner}
    if not owners:
        return
    listed = await read_pages(cluster, ROUTER, ListAccountsRequest(with_kept=True), "accounts", 0)
    accounts = [result.state.account for result in listed]
    require_equal("owners in events", owners, {account.id: account.owner for account in accounts if account.owner})
    names = sorted(set(owners.values()))
    filters = [*([name] for name in names), names[:2]]
    for options in ({}, {"entries": True}, {"kinds": [EventKind.ANNOTATE, EventKind.REDACT]}):
        everything = _by_group(unfiltered := await read_events(cluster, **options))
        for wanted in filters:
            expected = [event for event in everything if _matches(_list_accounts(event), owners, wanted)]
            observed = _by_group(await read_events(cluster, owners=wanted, until=unfiltered[-1], **options))
            require_equal(f"stream of the owners {wanted}", [*map(_describe, observed)], [*map(_describe, expected)])
            COUNTS["entries" if "entries" in options else "events"] += len(expected)
    await _check_searches(cluster, owners, filters)


async def _check_searches(cluster: Deployment, owners: Mapping[bytes, str], filters: list[list[str]]) -> None:
    searches = [
        ListTransfersRequest(from_time=1, with_refusals=True),
        ListTransfersRequest(from_time=1, newest_first=True),
    ]
    transfers = await _find(cluster, searches[0])
    for field, values in (
        ("reference_text", [stored.transfer.reference_text for stored in transfers]),
        ("metadata", [dict(stored.transfer.metadata) for stored in transfers]),
        ("annotations", [dict(stored.annotations) for stored in transfers]),
        ("account", list(owners)),
    ):
        searches += [
            ListTransfersRequest(**{field: value}) for value in [*filter(None, values)][:SEARCHES_PER_FILTER_MAX]
        ]
    for search in searches:
        everything = await _find(cluster, search)
        for wanted in filters:
            observed = await _find(cluster, search, ListTransfersRequest(owners=wanted, page_size=PAGE_SIZE))
            expected = [
                stored
                for stored in everything
                if _matches((stored.transfer.debit_account, stored.transfer.credit_account), owners, wanted)
            ]
            ids = ([name_of(stored.transfer.id) for stored in listed] for listed in (observed, expected))
            subject = f"search of the owners {wanted}"
            require_equal(subject, *({MessageToString(search, as_one_line=True): names} for names in ids))
            require_equal(subject, *([*map(_describe_transfer, listed)] for listed in (observed, expected)))
            COUNTS["transfers"] += len(expected)


def _describe_transfer(stored: Any) -> dict[str, Any]:
    """Omit the row's place, because a search may return either group's row of a cross-group transfer."""
    return {field: value for field, value in MessageToDict(stored).items() if field not in ("group", "position")}


async def _find(cluster: Deployment, *parts: ListTransfersRequest) -> list[Any]:
    request = ListTransfersRequest.FromString(b"".join(part.SerializeToString() for part in parts))
    return await read_pages(cluster, ROUTER, request, "transfers", request.page_size)


def _by_group(batches: list[EventBatch]) -> list[Event]:
    return sorted((event for batch in batches for event in batch), key=lambda event: event.group)


def _list_accounts(event: Event) -> tuple[bytes, ...]:
    if event.entry is not None:
        return (event.entry.account,)
    return (event.id,) if event.kind is EventKind.CREATE_ACCOUNT else (event.debit, event.credit)


def _matches(accounts: Iterable[bytes], owners: Mapping[bytes, str], wanted: list[str]) -> bool:
    return any(owners.get(account) in wanted for account in accounts)


def _describe(event: Event) -> tuple[object, ...]:
    """Return all fields of an event, except for those that depend on the other events of its stream."""
    details = {name: value for name, value in vars(event).items() if name not in ("before", "_resumes_at")}
    return *event, event.reference.text, details
