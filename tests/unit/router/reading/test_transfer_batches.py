"""Tests how the router collects and merges the groups' results for a batch of transfer lookups."""

import asyncio
from itertools import product
from math import inf
from types import SimpleNamespace

import numpy as np

from engine.config import LimitsConfig
from engine.core.outcomes import Outcome
from engine.rpc import faults
from engine.rpc.read_batches.queue import Read
from postingengine.v1.posting_service_pb2 import GetTransfersRequest, GetTransfersResponse, TransferAnswer
from postingengine.v1.transfer_pb2 import StoredTransfer
from router.admin.merge_responses import merge_transfer_records, select_settled_result
from router.reading import transfer_batches
from router.reading.read_batches import BatchRouter

PLACEMENT = SimpleNamespace(groups=(0, 1), epoch=1, groups_of_ids=lambda _: np.array([0, 1]))
NOT_FOUND = TransferAnswer(fault={"code": faults.NOT_FOUND})
CONTINUED = GetTransfersResponse(read_at=[{"group": 99}])


def build_record(group, coordinator, outcome=Outcome.POSTED, **fields):
    return TransferAnswer(
        stored=StoredTransfer(group=group, coordinator=coordinator, outcome=outcome, moved={}, **fields)
    )


class StartedBatch:
    """A batch whose calls to the groups stay pending until the test responds to them."""

    def __init__(self, *id_counts):
        self.calls, self.first_results = {}, []
        self.responses = [asyncio.get_running_loop().create_future() for _ in id_counts]
        directory = SimpleNamespace(placement=PLACEMENT, client=self._client, run_with_placement=lambda work, _: work())
        reads = [Read(b"", inf, (), self._reply, response) for response in self.responses]
        batch = transfer_batches.TransferBatch(BatchRouter(directory, LimitsConfig()), PLACEMENT, self._complete)
        batch.start(reads, [GetTransfersRequest(ids=[bytes(16)] * count) for count in id_counts])

    def respond(self, group, index, *results):
        response = GetTransfersResponse(transfers=results, read_at=[{"group": group}])
        self.calls[group][index].finish(response.SerializeToString())

    def _client(self, group):
        return SimpleNamespace(reads=SimpleNamespace(submit=lambda _, calls: self.calls.update({group: calls})))

    def _reply(self, read, result):
        read.tag.set_result(GetTransfersResponse.FromString(result))

    async def _complete(self, _query, _caller, results):
        self.first_results.append(results)
        return CONTINUED


async def test_batched_lookups_of_decided_transfers_do_not_wait_for_an_undecided_one():
    batch = StartedBatch(1, 2, 3)
    batch.respond(1, 1, build_record(1, 1), build_record(1, 1))
    batch.respond(0, 1, build_record(0, 1), NOT_FOUND)
    assert batch.responses[1].result() == GetTransfersResponse(
        transfers=[build_record(1, 1)] * 2, read_at=[{"group": 0}, {"group": 1}]
    )
    batch.respond(0, 0, build_record(0, 1, outcome=0))
    batch.respond(1, 0, NOT_FOUND)
    assert await batch.responses[0] == CONTINUED
    assert batch.first_results[0][0].transfers == [build_record(0, 1, outcome=0)]
    batch.respond(1, 2, build_record(1, 1), NOT_FOUND, NOT_FOUND)
    batch.respond(0, 2, build_record(0, 1), NOT_FOUND, build_record(0, 0))
    assert await batch.responses[2] == CONTINUED  # The records of two groups need a second read.


async def test_batched_lookup_keeps_waiting_for_a_slow_group_only_for_transfers_that_need_it(monkeypatch):
    monkeypatch.setattr(transfer_batches, "SLOW_GROUP_WAIT_S", 0)
    batch = StartedBatch(1, 1, 1)
    batch.respond(0, 0, build_record(0, 0))
    batch.respond(0, 1, NOT_FOUND)
    assert await batch.responses[0] == CONTINUED
    batch.respond(0, 2, build_record(0, 0))
    assert await batch.responses[2] == CONTINUED
    assert [call.is_pending for call in batch.calls[1]] == [False, True, False]
    batch.respond(1, 1, build_record(1, 1))
    assert batch.responses[1].result().transfers == [build_record(1, 1)]


async def test_batched_transfer_lookup_restarts_after_a_stale_placement_fault():
    batch = StartedBatch(1)
    batch.calls[0][0].finish(faults.stale_placement("a group was added"))
    assert await batch.responses[0] == CONTINUED
    assert (batch.first_results, batch.calls[1][0].is_pending) == ([None], False)


def test_fast_path_lookup_of_a_decided_transfer_equals_the_full_merge_of_group_responses():
    def list_results(group):
        outcomes = 0, Outcome.POSTED, Outcome.SECURED, Outcome.CHAIN_FAILED, Outcome.INSUFFICIENT_FUNDS
        return [NOT_FOUND] + [
            build_record(group, coordinator, outcome, reservation_state=state, leg=1)
            for coordinator, outcome, state in product((None, 0, 1, 2), outcomes, (0, 1, 4))
        ]

    settled_count = 0
    for results in [*product(list_results(0), list_results(1))][1:]:
        if (settled := select_settled_result(results)) is not None:
            settled_count += 1
            records = [result.stored for result in results if result.HasField("stored")]
            assert merge_transfer_records(records, PLACEMENT) == (settled, None)
    assert settled_count > 100
