"""Tests that the gateway holds no backlog for a caller that stops reading its event stream."""

import asyncio
from collections.abc import AsyncGenerator
from typing import Any, cast

from apps.gateway.resources.events import STALLED_WRITE_S, EventStream
from postingengine import EventBatch
from postingengine.events import places_of
from postingengine.v1.event_pb2 import GroupPosition, SubscribeResponse
from tests.simulation.virtual_loop import virtually


def build_batch(position: int) -> EventBatch:
    return EventBatch(SubscribeResponse(next=[GroupPosition(position=position, time=1)]), b"", {})


def test_stalled_caller_closes_the_stream_from_the_cluster_and_then_resumes_without_a_gap() -> None:
    steps = list[str]()

    async def follow(cursor: str) -> AsyncGenerator[EventBatch]:
        try:
            for position in range(places_of(cursor)[0].position + 1, 5):
                yield build_batch(position)
        finally:
            steps.append("closed")

    async def run() -> None:
        loop = asyncio.get_running_loop()
        reads_again_s = loop.time() + 10 * STALLED_WRITE_S

        async def send(message: Any) -> None:
            if b"0:2:" in (body := message.get("body", b"")):
                await asyncio.sleep(reads_again_s - loop.time())
            steps.extend(body.decode().split()[1:])

        stream = EventStream(cast(Any, None), build_batch(0), follow("0:0:1"), follow, None, announces_start=False)
        await stream.run(loop.create_future, send, [], asyncio.Event())

    virtually(run())
    assert steps == ["0:0:1", "0:1:1", "closed", "0:2:1", "0:3:1", "0:4:1", "closed"]
