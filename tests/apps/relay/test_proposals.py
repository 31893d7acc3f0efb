"""Tests that `relay proposals` delivers the creation and the end of each proposal, without any erasable text."""

import asyncio
import json

import pytest
from confluent_kafka import Producer

from apps.relay import proposals
from engine.exit_codes import EngineStopped, ExitCode
from postingengine import Transfer
from tests.support.apps.relay_targets import SILENT, create_topic
from tests.support.security.approval_cluster import approval_cluster, name_caller
from tests.support.security.owned_cluster import run_command
from tests.support.servers.kafka_topics import told
from tests.support.servers.nats_server import NatsServer
from tests.support.servers.webhook_receiver import receiving

pytestmark = pytest.mark.long


async def propose(bank):
    transfer = Transfer(bank.payer, bank.payee, 987_654_321, "EUR", description="for Jane Roe")
    return await bank.maker.propose(transfer, reason="Jane Roe has called")


async def relay(bank, url, state, *options, caller="operator", exit_code=0):
    arguments = "relay", "proposals", url, "--state", bank.folder / state, *options
    return await run_command(bank.cluster, caller, *arguments, exit_code=exit_code)


def summarize(envelopes):
    return [(envelope["subject"], envelope["type"].rpartition(".")[2]) for envelope in envelopes]


async def test_a_webhook_gets_each_event_once_across_restarts_and_failures(tmp_path, monkeypatch):
    monkeypatch.setattr(proposals, "POLL_INTERVAL_S", 0.01)
    async with approval_cluster(tmp_path) as bank:
        with receiving(tmp_path / "secret") as receiver:
            arguments = bank, receiver.url, "state", "--secret", receiver.secret
            first, second = await propose(bank), await propose(bank)
            await bank.checker.reject(second.id, second.digest, reason="Jane Roe is unknown")
            assert "audit" in await relay(*arguments, "--once", caller="shop", exit_code=1)
            statuses = iter([204, 500, 503, 204, 410])
            receiver.answer = lambda _: next(statuses)
            assert "accepts no more events" in await relay(*arguments, "--once", exit_code=1)
            receiver.answer = lambda _: 204
            await bank.checker.approve(first.id, first.digest)
            await relay(*arguments, "--once")
            expected = [(first, "created"), (second, "created"), (first, "done"), (second, "rejected")]
            assert summarize(receiver.taken) == [(str(proposal.id), kind) for proposal, kind in expected]
            end = receiver.taken[2]["data"]
            assert (end["decider"], end["outcomes"]) == (name_caller("checker"), ["POSTED"])
            assert not any(text in json.dumps(receiver.taken) for text in ("Jane", "987654321", first.digest))
            other = await relay(bank, f"{receiver.url}/other", *arguments[2:], "--once", exit_code=1)
            assert "belongs to another target" in other

            # A running relay finds a proposal that opens and ends between two polls, and the end of an older one.
            older, loop, steps = await propose(bank), asyncio.get_running_loop(), []

            async def open_and_end():
                brief = await propose(bank)
                await bank.maker.reject(brief.id, brief.digest)

            steps += [open_and_end(), bank.maker.reject(older.id, older.digest)]

            def take_step(_seconds):
                if not steps:
                    raise EngineStopped(ExitCode.FAILED, "the test is over")
                asyncio.run_coroutine_threadsafe(steps.pop(0), loop).result(30)

            monkeypatch.setattr(proposals, "sleep", take_step)
            await relay(*arguments, exit_code=1)
            assert [kind for _, kind in summarize(receiver.taken[4:])] == ["created", "created", "rejected", "rejected"]
            assert len({envelope["id"] for envelope in receiver.taken}) == 8


async def test_kafka_and_nats_get_the_same_events(tmp_path):
    owner = Producer({"bootstrap.servers": "none", "test.mock.num.brokers": 1}, logger=SILENT)
    (broker,) = owner.list_topics(timeout=30).brokers.values()
    create_topic(brokers := f"{broker.host}:{broker.port}", "bank")
    server = NatsServer(tmp_path)
    server.start()
    try:
        await asyncio.to_thread(server.add, "bank")
        async with approval_cluster(tmp_path) as bank:
            proposal = await propose(bank)
            await bank.checker.approve(proposal.id, proposal.digest)
            for url, state in ((server.url, "nats"), (f"kafka://{brokers}", "kafka")):
                await relay(bank, url, state, "--topic", "bank", "--once")
        subjects, envelopes = zip(*await asyncio.to_thread(server.told, "bank"), strict=True)
    finally:
        server.stop()
    assert subjects == ("bank.proposal.created", "bank.proposal.done")
    assert [message[1:] for message in told(brokers, "bank", 2)] == [
        (str(proposal.id).encode(), envelope) for envelope in envelopes
    ]


@pytest.mark.parametrize(
    ("sent", "listed", "is_reported"),
    [
        ("a-created a-done b-created", "b-created", False),
        ("a-created b-created", "b-created", True),
        ("a-created a-done", "c-created", True),
        ("", "c-created", False),
    ],
)
def test_forgotten_proposals_are_reported_only_if_events_may_be_missing(sent, listed, is_reported, capsys):
    proposals._report_missed_events(set(sent.split()), set(listed.split()))
    assert ("may be missing" in capsys.readouterr().err) == is_reported
