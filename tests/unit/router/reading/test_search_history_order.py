"""Tests the order in which the router merges the groups' events for one transfer."""

from types import SimpleNamespace
from typing import Any

import pytest

from postingengine.v1.history_pb2 import (
    TRANSFER_STEP_COMMITTED,
    TRANSFER_STEP_DECIDED,
    TRANSFER_STEP_RESERVED,
    GetTransferHistoryRequest,
    GetTransferHistoryResponse,
    TransferEvent,
)
from router.reading import search


@pytest.mark.parametrize(("participant", "coordinator"), [(0, 1), (1, 0)])
async def test_decision_precedes_a_commit_with_the_same_timestamp(
    participant: int, coordinator: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    events = [
        TransferEvent(step=TRANSFER_STEP_RESERVED, group=participant, timestamp=100, position=1),
        TransferEvent(step=TRANSFER_STEP_DECIDED, group=coordinator, timestamp=200, position=9),
        TransferEvent(step=TRANSFER_STEP_COMMITTED, group=participant, timestamp=200, position=2),
    ]

    async def call_group(_rpc: str, group: int, *_: object) -> GetTransferHistoryResponse:
        return GetTransferHistoryResponse(events=[event for event in events if event.group == group])

    monkeypatch.setattr(search, "merge_transfer_records", lambda records, *_: (SimpleNamespace(stored=records[0]), ()))
    stub: Any = SimpleNamespace(groups=[0, 1], placement=None, bind_caller=lambda *_: call_group)
    history = await search.SearchHandlers(stub, stub, stub).get_history(GetTransferHistoryRequest(), stub)
    assert list(history.events) == events
