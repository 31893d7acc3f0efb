"""Tests the faults that take a group away or overload the cluster, and the availability that the report gives."""

import asyncio
import random
import signal
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock

from chaos.commands.cluster import _find_group_problem
from chaos.fault_injection import overload, processes
from chaos.fault_injection.injector import FaultContext
from chaos.history import BALANCES, LOOKUPS, POST, History, HistoryNote, LegResult, ObservedBalance, RecordedLeg
from chaos.judge.facts import HistoryFacts
from chaos.report.availability import Availability, measure_availability
from postingengine.common.rows import RECORD
from postingengine.v1.admin_service_pb2 import GroupDescription, ReplicaDescription
from tests.simulation.virtual_loop import virtually
from tests.support.chaos.histories import call

PROCESSES = {"node 0/a": 1, "node 0/b": 2, "node 1/a": 3, "router 0": 4}


async def test_killed_group_loses_each_restarted_replica_too(monkeypatch):
    running, killed, ended = dict(PROCESSES), [], asyncio.Event()

    def kill_and_restart(process, _):
        killed.append(process)
        running.update({name: pid + 10 for name, pid in running.items() if pid == process})
        if process == 22:
            ended.set()
        return True

    monkeypatch.setattr(processes, "send_signal", kill_and_restart)
    faults = {str(fault): fault for fault in processes.group_faults(running.copy)}
    assert await faults["kill all of group 0"].action(FaultContext(lambda _: ended.wait(), print, 1)) == ""
    assert killed == [1, 2, 11, 12, 21, 22]


async def test_frozen_group_is_resumed_if_the_run_is_cancelled(monkeypatch):
    signals = []
    monkeypatch.setattr(processes, "send_signal", lambda *arguments: signals.append(arguments) or True)
    faults = {str(fault): fault for fault in processes.group_faults(PROCESSES.copy)}
    task = asyncio.create_task(faults["freeze all of group 0"].action(FaultContext(asyncio.sleep, print, 60)))
    await asyncio.sleep(0)
    task.cancel()
    await asyncio.wait([task])
    assert signals == [(process, number) for number in (signal.SIGSTOP, signal.SIGCONT) for process in (1, 2)]


def test_only_replica_of_a_group_has_recovered_although_it_lists_no_voters():
    replicas = [ReplicaDescription(replica=name) for name in "ab"]
    assert _find_group_problem(GroupDescription(leader="a", replicas=replicas[:1])) == ""
    assert _find_group_problem(GroupDescription(leader="a", replicas=replicas)) == "node 0/a has no vote"


def test_overload_posts_new_ids_until_it_ends_and_reports_its_size(monkeypatch):
    monkeypatch.setattr(overload, "BATCH_SIZES", (300, 2))
    client, ids, remarks = AsyncMock(), [], []

    async def post_batch(batch, timeout_s):
        ids.extend(record[0] for record in RECORD.iter_unpack(batch))
        await asyncio.sleep(1)
        return SimpleNamespace(faults={})

    client.__aenter__.return_value, client.post_batch = client, post_batch
    client.create_accounts.return_value = SimpleNamespace(results=list)
    client.account.return_value = SimpleNamespace(ledger=7)
    fault = overload.build_overload_fault(lambda: client, "CHAOS", random.Random(1))
    assert virtually(fault.action(FaultContext(asyncio.sleep, remarks.append, 2.5))) == ""
    assert (len(set(ids)), remarks) == (906, ["906 transfers sent, 604 answered"])


def test_availability_counts_only_the_requests_that_did_not_need_the_failed_group():
    def pay(number, *payees, of=""):
        legs = tuple(RecordedLeg(f"{number}{payee}", "POST", "a", payee, 1, of) for payee in payees)
        return call(number, POST, [LegResult("POSTED", 1, 0, None, False)] * len(legs), legs=legs)

    healthy = ObservedBalance(0, 0, 0, 0, 0, overdraft=0, group=0)
    before = [
        call(1, BALANCES, [healthy] * 3 + [healthy._replace(group=1)], names=("a", "b", "split", "down")),
        pay(2, "b", "down"),
    ]
    prompt = [pay(10, "b"), call(11, LOOKUPS, [], names=("10b",))]
    failed = [replace(pay(12, "b"), result=None), replace(pay(13, "b"), responded_ns=2 * 10**9)]
    dependent = [pay(14, "down"), pay(15, "split"), pay(16, "b", of="2b"), call(17, LOOKUPS, [], names=("new",))]
    short_timeout = replace(pay(18, "b"), result=None, timeout_s=0.03)
    after = call(30, BALANCES, [healthy._replace(overdraft=None)], names=("split",))
    facts = HistoryFacts(History("r", {}, [*before, *prompt, *failed, *dependent, short_timeout, after]))
    assert str(measure_availability(facts, HistoryNote(100, "freeze all of group 1"), 200)) == (
        "answered within 1 s: 1 of 3 writes (33.3%), 1 of 1 reads (100%); 4 other requests needed the group"
    )
    assert measure_availability(facts, HistoryNote(100, "freeze node 1/a"), 200) == Availability(6, 4, 2, 2, 0)
