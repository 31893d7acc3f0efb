"""Sends requests to the routers of a simulated cluster, and retries them as a client would."""

import asyncio
import sys
from collections.abc import Iterator
from itertools import count
from typing import Any

import grpc

from engine.rpc import faults
from engine.rpc.faults import Fault, fault_from_rpc_error, fault_from_status
from tests.equality.lifecycle.deployment import Deployment
from tests.equality.lifecycle.violations import Violation

ATTEMPT_S = 5.0
GIVE_UP_S = 40.0
"""The time within which every request must have a final response. Groups abort a stuck transaction sooner."""
FINAL_CODES = (faults.INVALID_ARGUMENT, faults.NOT_FOUND, faults.FAILED_PRECONDITION)


class Rejected(Exception):
    """Raised if a whole request gets a fault that a retry cannot change."""

    def __init__(self, fault: Fault) -> None:
        super().__init__(f"{fault.reason}: {fault.message}")
        self.fault = fault


async def call(cluster: Deployment, router: str, request: Any) -> Any:
    """Send a request until neither it nor any of its items has a retryable fault. Raises `Rejected` or `Violation`.

    A failed attempt ends an outage, so that no write is still pending when the next operation starts.
    """
    rpc, deadline_s = type(request).__name__.removesuffix("Request"), cluster.loop.time() + GIVE_UP_S
    response_type = getattr(sys.modules[type(request).__module__], f"{rpc}Response")
    for attempt in count(1):
        if hasattr(request, "attempt"):
            request.attempt += 1
        try:
            response = await cluster.call(rpc, request, response_type, ATTEMPT_S, router)
            fault = next((fault for fault in _list_item_faults(response) if fault.code not in FINAL_CODES), None)
            if fault is None:
                break
        except grpc.aio.AioRpcError as error:
            fault = fault_from_rpc_error(error)
            if fault and fault.code in FINAL_CODES:
                raise Rejected(fault) from None
        if cluster.raised:
            raise Violation("uncaught exception", repr(cluster.raised[0])) from cluster.raised[0]
        if cluster.loop.time() > deadline_s or (fault and fault.message == faults.INTERNAL_ERROR.message):
            raise Violation(f"{rpc} fails", fault)
        cluster.reconnect()
        await asyncio.sleep(0.1 * 2**attempt)
    return response


async def read_pages(cluster: Deployment, router: str, request: Any, field: str, page_size: int) -> list[Any]:
    """Return the items in `field` of all pages."""
    items, request.page_size = [], page_size
    while True:
        page = await call(cluster, router, request)
        items += getattr(page, field)
        if not page.next_page_token:
            return items
        request.page_token = page.next_page_token


def _list_item_faults(response: Any) -> Iterator[Fault]:
    for field in ("results", "accounts", "transfers", "balances"):
        for item in getattr(response, field, ()):
            if hasattr(item, "fault") and item.HasField("fault"):
                yield fault_from_status(item.fault)
