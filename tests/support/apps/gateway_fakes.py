"""Stand-ins for the engine behind a gateway."""

import asyncio
from collections.abc import Mapping
from typing import Any

import grpc

from postingengine import AsyncClient, Fault, Ledger, Outcome, Result
from postingengine.common.faults import ErrorStatus
from postingengine.faults import fault_of
from postingengine.results import result_of

EUR = Ledger(1, "EUR", 2)


def build_fault(code: str, *, outcome_unknown: bool = False) -> Fault:
    return fault_of(ErrorStatus(grpc.StatusCode[code], "it failed", "A_REASON"), outcome_unknown=outcome_unknown)


class FakeClient(AsyncClient):
    """A client that posts every single transfer, and rejects tokens that start with "bad"."""

    def __init__(self, token: str = "") -> None:
        super().__init__("127.0.0.1:1")
        self.token, self.is_closed = token, False
        self.known_ledgers = {EUR.ledger: EUR}
        self.posted_ids: list[bytes] = []
        self.error: Exception | None = None
        """The error that `post` raises."""
        self.may_respond = asyncio.Event()
        self.may_respond.set()

    async def ledgers(self, *, timeout_s: float | None = None) -> Mapping[int, Ledger]:
        await self.may_respond.wait()
        if self.token.startswith("bad"):
            raise build_fault("UNAUTHENTICATED")
        return self.known_ledgers

    async def post(self, *_: Any, **fields: Any) -> Result:
        if self.error is not None:
            raise self.error
        self.posted_ids.append(fields["id"])
        return result_of(fields["id"], 0, 10**18, Outcome.POSTED, 0, 0)

    async def close(self) -> None:
        self.is_closed = True
