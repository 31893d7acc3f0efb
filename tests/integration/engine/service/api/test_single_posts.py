"""Tests that a batch gets the same response through callbacks as in a task."""

import asyncio
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np

from engine import short_path
from engine.core.apply.batch_io import RESULT_DTYPE
from engine.core.formats.log_record import decode_log_record
from engine.core.outcomes import Outcome, ResultFlag
from engine.messages.message_codec import transfers_to_rows
from engine.messages.texts import Texts
from engine.rpc.faults import CALLER_CANCELLED, Logged, fault_from_status
from engine.rpc.streams import SHORT_ROWS_MAX
from engine.service.api import post_requests
from engine.service.api.post_requests import SinglePostHandler
from engine.service.pipeline.leader import Pipeline
from engine.service.reading.moved_amounts import read_moved_amounts
from engine.service.replica import Replica
from postingengine.v1.posting_service_pb2 import PostTransfersResponse
from postingengine.v1.transfer_pb2 import TransferFlag
from postingengine.wire import packed_request
from tests.support.clusters.running_node import WAIT_S_MAX, cluster, identity, running_node, transfer

ALICE, BOB = identity(0xA11CE), identity(0xB0B)
CONTEXT = SimpleNamespace(invocation_metadata=tuple, peer=lambda: "ipv4:127.0.0.1:1")
RECORD_ROWS = 48


def build_batches(first):
    """Return requests whose ids follow `first`: plain posts, a retry, a refused chain, a fault and an open amount."""
    numbers = iter(range(first, first + 10_000))

    def pay(count, credit=BOB, amount=1, **fields):
        return [transfer(next(numbers), ALICE, credit, amount, **fields) for _ in range(count)]

    plain, linked = pay(SHORT_ROWS_MAX), [TransferFlag.TRANSFER_FLAG_LINKED]
    batches = (
        plain,
        plain[:100] + pay(20),
        pay(RECORD_ROWS - 2) + pay(4, flags=linked) + pay(1, identity(404)) + pay(30),
        pay(20) + pay(1, amount=0) + pay(20),
        pay(20) + pay(1, flags=[TransferFlag.TRANSFER_FLAG_BALANCING_CREDIT]),
        pay(20) + pay(1, flags=linked),
    )
    packed = [transfers_to_rows(batch, Texts())[0].tobytes() for batch in batches]
    shared = transfers_to_rows(pay(100), Texts())[0].tobytes()
    return [*(packed_request(rows, 1) for rows in packed), packed_request(shared, 1, is_shared=True)]


def describe(response):
    message = PostTransfersResponse.FromString(response)
    results = np.frombuffer(message.packed_results, RESULT_DTYPE)
    return results["outcome"].tolist(), results["flags"].tolist(), list(message.faults), message.packed_moved


async def test_batches_that_span_log_records_get_the_same_responses_through_callbacks(tmp_path, monkeypatch):
    replicas, start, loop = [], Replica.start, asyncio.get_running_loop()
    monkeypatch.setattr(Replica, "start", lambda replica: replicas.append(replica) or start(replica))
    async with running_node(cluster(tmp_path, log_record_bytes_target=RECORD_ROWS * 128)) as node:
        await node.make_accounts(ALICE, BOB)
        expected = [describe(await node.raw("PostTransfers")(request)) for request in build_batches(10_000)]
        handler, responses, first_index = SinglePostHandler(replicas[0], None), [], replicas[0].machine.applied_index
        with short_path.using(short_path.ALWAYS):
            for request in build_batches(20_000):
                response = loop.create_future()
                handler.accept(request, CONTEXT).start(loop.time() + WAIT_S_MAX, response.set_result)
                responses.append(describe(await response))
            assert handler.accept(packed_request(bytes(128 * (SHORT_ROWS_MAX + 1)), 1), CONTEXT) is None
        assert replicas[0].machine.applied_index - first_index > 2 * len(responses)
    assert responses == expected
    assert responses[0][0] == [Outcome.POSTED] * SHORT_ROWS_MAX
    assert responses[1][1] == [ResultFlag.REPLAYED] * 100 + [0] * 20
    assert responses[2][0].count(Outcome.CHAIN_FAILED) == 4
    assert [fault.index for fault in responses[3][2]] == [20]
    assert responses[4][3]


async def test_batches_of_one_turn_share_a_record_and_keep_their_own_names_deadlines_and_faults(tmp_path, monkeypatch):
    replicas, start, loop = [], Replica.start, asyncio.get_running_loop()
    monkeypatch.setattr(Replica, "start", lambda replica: replicas.append(replica) or start(replica))
    records, propose, numbers = [], Pipeline._propose, iter(range(1000, 2000))

    def record_proposal(tracker, proposal, **options):
        records.append(decode_log_record(proposal.record))
        propose(tracker, proposal, **options)

    def send(sender, timeout_s=WAIT_S_MAX, amount=1, debit=ALICE, credit=BOB, **last_fields):
        batch = [transfer(next(numbers), ALICE, BOB, 1), transfer(next(numbers), debit, credit, amount, **last_fields)]
        request = packed_request(transfers_to_rows(batch, Texts())[0].tobytes(), 1, is_shared=True)
        context, response = SimpleNamespace(invocation_metadata=tuple, peer=lambda: sender), loop.create_future()
        call = SinglePostHandler(replicas[0], None).accept(request, context)
        call.start(loop.time() + timeout_s, response.set_result)
        return call, response

    async with running_node(cluster(tmp_path)) as node:
        await node.make_accounts(ALICE, BOB)
        monkeypatch.setattr(Pipeline, "_propose", record_proposal)
        with short_path.using(short_path.ALWAYS):
            open_chain = send("open", flags=[TransferFlag.TRANSFER_FLAG_LINKED])
            calls = [send("first"), send("late", timeout_s=-1), send("gone"), send("second")]
            calls[2][0].cancel()
            first, late, gone, second = await asyncio.gather(*(response for _, response in calls))
            assert describe(first)[0] == describe(second)[0] == [Outcome.POSTED] * 2
            assert [fault_from_status(fault.status).logged for fault in describe(late)[2]] == [Logged.NO] * 2
            assert gone == CALLER_CANCELLED
            assert [fault.index for fault in describe(await open_chain[1])[2]] == [1]
            callers = [[(caller.identity, caller.rows) for caller in record.callers] for record in records]
            assert [("first", 2), ("second", 2)] in callers
            assert not {"late", "gone"} & {identity for entries in callers for identity, _ in entries}

            invalid, valid = await asyncio.gather(send("invalid", amount=0)[1], send("valid")[1])
            assert (describe(invalid)[0], [fault.index for fault in describe(invalid)[2]]) == ([Outcome.POSTED, 0], [1])
            assert describe(valid)[0] == [Outcome.POSTED] * 2

            monkeypatch.setattr(post_requests, "read_moved_amounts", lookup := Mock(wraps=read_moved_amounts))
            monkeypatch.setattr(post_requests, "SHARED_LOOKUP_S_MAX", WAIT_S_MAX / 2)
            # Alice's balance is negative, so she can receive these amounts in full.
            to_alice = {"debit": BOB, "credit": ALICE, "flags": [TransferFlag.TRANSFER_FLAG_BALANCING_CREDIT]}
            sweeps = await asyncio.gather(*(send(f"{amount}", amount=amount, **to_alice)[1] for amount in (2, 3)))
            amounts = [np.frombuffer(describe(response)[3], "<u8")[::2].tolist() for response in sweeps]
            assert (amounts, lookup.call_count) == ([[1, 2], [1, 3]], 1)
