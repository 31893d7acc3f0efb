"""Sends requests to the routers of a simulated cluster, and retries them as a client would."""

import asyncio
import sys
from collections.abc import AsyncIterator, Iterator, Sequence
from itertools import cycle
from typing import Any, Final, NamedTuple

import grpc

from engine.core.outcomes import Outcome
from engine.rpc import faults
from engine.rpc.faults import Fault, Logged, fault_from_rpc_error, fault_from_status
from postingengine.v1.transfer_pb2 import TransferResult
from tests.checker.violations import Violation
from tests.equality.cluster import Cluster

ATTEMPT_S: Final = 5.0
RETRY_PAUSE_S: Final = 0.1
GIVE_UP_S: Final = 40.0
"""The time within which every request must have a final response. Groups abort a stuck transaction sooner."""
FINAL_CODES: Final = (faults.INVALID_ARGUMENT, faults.NOT_FOUND, faults.FAILED_PRECONDITION)
AMOUNT_OMITTED: Final = faults.outcome_unknown("the result omits the moved amount, which a retry must return")


class Rejected(Exception):
    """Raised if a whole request gets a fault that a retry cannot change."""

    def __init__(self, fault: Fault) -> None:
        super().__init__(f"{fault.reason}: {fault.message}")
        self.fault = fault


class Attempt(NamedTuple):
    """One call to a router."""

    start_s: float
    response: Any
    """The response message, or None if the whole call failed."""
    fault: Fault | None
    """The fault of the whole call, or else the first retryable fault of an item."""

    @property
    def is_final(self) -> bool:
        return self.fault is None or self.fault.code in FINAL_CODES


def raise_first_error(cluster: Cluster) -> None:
    """Raise `Violation` if a server or a concurrent check has failed."""
    for error in cluster.raised[:1]:
        if isinstance(error, Violation):
            raise error
        raise Violation("uncaught exception", repr(error)) from error


async def send(cluster: Cluster, router: str, request: Any, timeout_s: float, cancel_s: float = 0.0) -> Attempt:
    """Make one call, and cancel it after `cancel_s` unless that is 0. Raises `Violation` if a server shows a bug."""
    rpc, start_s, response = _get_rpc(request), cluster.loop.time(), None
    response_type = getattr(sys.modules[type(request).__module__], f"{rpc}Response")
    if hasattr(request, "attempt"):
        request.attempt += 1
    try:
        async with asyncio.timeout(cancel_s or None):
            response = await cluster.call(rpc, request, response_type, timeout_s, router)
        fault = next((fault for fault in _list_item_faults(response) if fault.code not in FINAL_CODES), None)
    except grpc.aio.AioRpcError as error:
        fault = fault_from_rpc_error(error) or Fault(faults.UNAVAILABLE, error.code().name, "", Logged.UNKNOWN)
    except TimeoutError:
        fault = faults.CALLER_CANCELLED._replace(logged=Logged.UNKNOWN)
    raise_first_error(cluster)
    if fault and fault.message == faults.INTERNAL_ERROR.message:
        raise Violation(f"{rpc} fails", fault)
    return Attempt(start_s, response, fault)


async def send_until_final(
    cluster: Cluster, routers: Sequence[str], request: Any, timeout_s: float = 0.0, cancel_s: float = 0.0
) -> AsyncIterator[Attempt]:
    """Yield each attempt through the routers in turn. `timeout_s` and `cancel_s` cut only the first attempt short."""
    for count, router in enumerate(cycle(routers), 1):
        attempt = await send(cluster, router, request, timeout_s or ATTEMPT_S, cancel_s)
        yield attempt
        if attempt.is_final:
            return
        timeout_s = cancel_s = 0.0
        # Without jitter, the callers that an overloaded server has rejected together would return together.
        await asyncio.sleep(RETRY_PAUSE_S * min(count, 10) * cluster.rng.uniform(0.5, 1.0))


async def call(cluster: Cluster, router: str, request: Any) -> Any:
    """Return the final response to a request. Raises `Rejected` or `Violation`.

    A failed attempt ends an outage, so that no write is still pending when the next operation starts.
    """
    deadline_s = cluster.loop.time() + GIVE_UP_S
    async for attempt in send_until_final(cluster, [router], request):
        if not attempt.is_final:
            if cluster.loop.time() > deadline_s:
                raise Violation(f"{_get_rpc(request)} fails", attempt.fault)
            cluster.reconnect()
    if attempt.fault:
        raise Rejected(attempt.fault)
    return attempt.response


async def read_pages(cluster: Cluster, router: str, request: Any, field: str, page_size: int) -> list[Any]:
    """Return the items in `field` of all pages."""
    items, request.page_size = [], page_size
    while True:
        page = await call(cluster, router, request)
        items += getattr(page, field)
        if not page.next_page_token:
            return items
        request.page_token = page.next_page_token


def omits_amount(result: Any) -> bool:
    """Return whether a result omits its moved amount, as it may if a group stops responding after the outcome."""
    return isinstance(result, TransferResult) and result.outcome == Outcome.POSTED and not result.HasField("moved")


def _list_item_faults(response: Any) -> Iterator[Fault]:
    for field in ("results", "accounts", "transfers", "balances"):
        for item in getattr(response, field, ()):
            if hasattr(item, "fault") and item.HasField("fault"):
                yield fault_from_status(item.fault)
            elif omits_amount(item):
                yield AMOUNT_OMITTED


def _get_rpc(request: Any) -> str:
    return type(request).__name__.removesuffix("Request")
