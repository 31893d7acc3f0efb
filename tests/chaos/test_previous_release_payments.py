"""Tests the options of payment schemes and the marks of jobs across an upgrade from the previous release."""

import asyncio
import json
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import grpc
import pytest

from postingengine import Account, AccountFlag, Client, Fault, Kind, Outcome, Transfer, id_of_name, new_id
from postingengine.amounts import uint128
from postingengine.v1 import transfer_pb2
from postingengine.v1.posting_service_pb2 import PostTransfersRequest
from postingengine.v1.posting_service_pb2_grpc import PostingServiceStub
from tests.chaos.mixed_cluster import MixedCluster
from tests.chaos.test_previous_release import (
    OLD_RELEASE,
    OpenCluster,
    init_old,
    open_old_cluster,
    pytestmark,
    restart,
)
from tests.support.processes import forked_servers
from tests.support.processes.calls import HEAL_S_MAX, open_channel
from tests.support.processes.cluster import run

__all__ = ["open_old_cluster", "pytestmark"]

BANK, *PEOPLE = (id_of_name(f"scheme:{number}") for number in range(7))


@pytest.fixture
def old_cluster(open_old_cluster: OpenCluster, tmp_path: Path) -> MixedCluster:
    cluster = open_old_cluster(init_old(tmp_path / "cluster", replicas=1, routers=1))
    with Client(cluster.router, timeout_s=HEAL_S_MAX) as client:
        people = [Account(person, "EUR", flags=AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS) for person in PEOPLE]
        client.create_accounts([Account(BANK, "EUR"), *people[:-1]]).results()
    return cluster


def build_requests(client: Client, person: object) -> list[Transfer]:
    """Post a reservation and a payment to a person, and return one request with each option."""
    reservation = Transfer(BANK, person, 40, "EUR", id=new_id(), kind=Kind.RESERVE)
    payment = Transfer(BANK, person, 50, "EUR", id=new_id())
    assert all(result.posted for result in client.post_batch([reservation, payment]).results())
    return [
        reservation.adjust(45, expected_total=40),
        reservation.commit(60, force=True),
        replace(reservation, id=new_id()).release(or_prevent=True),
        replace(payment.reverse(1), expected_total=0),
        payment.reverse(70, up_to_available=True),
    ]


def require_rejected(client: Client, requests: list[Transfer]) -> None:
    for request in requests:
        with pytest.raises(Fault):
            client.post_transfer(request)
    assert not any(client.transfers([request.id for request in requests]))


async def test_options_are_rejected_until_the_upgrade_and_then_survive_a_restart(old_cluster: MixedCluster) -> None:
    cluster = old_cluster
    with Client(cluster.router, timeout_s=HEAL_S_MAX) as client:
        requests = [request for person in PEOPLE[:-1] for request in build_requests(client, person)]
        require_rejected(client, requests)
        adjustment = transfer_pb2.Transfer(
            id=new_id().bytes,
            debit_account=BANK.bytes,
            credit_account=PEOPLE[0].bytes,
            amount=uint128(45),
            ledger=1,
            kind="TRANSFER_KIND_ADJUST",
            followed=requests[0].followed.bytes,
            flags=["TRANSFER_FLAG_EXPECTS_TOTAL"],
            expected_total=uint128(1),
        )
        async with open_channel(cluster.router) as channel:
            response = await PostingServiceStub(channel).PostTransfers(PostTransfersRequest(transfers=[adjustment]))
        assert response.results[0].fault.code == grpc.StatusCode.INVALID_ARGUMENT.value[0]
        await restart(cluster, "router")
        require_rejected(client, requests)

        await restart(cluster, *cluster.nodes)
        await asyncio.to_thread(cluster.until_level)
        results = await post_when_upgraded(client, requests)
        await restart(cluster, *cluster.nodes)
        late = [
            replace(request, id=request.followed, kind=Kind.RESERVE, amount=5, followed=bytes(16), flags=0)
            for request in requests[2::5]
        ]

        assert (
            results
            == [
                (Outcome.POSTED, 45),
                (Outcome.POSTED, 60),
                (Outcome.RESERVATION_PREVENTED, 0),
                (Outcome.POSTED, 1),
                (Outcome.POSTED, 49),
            ]
            * 5
        )
        assert await post_when_upgraded(client, requests) == results
        assert {client.post_transfer(request).outcome for request in late} == {Outcome.RESERVATION_ALREADY_RELEASED}
        assert client.balance(PEOPLE[0]).posted == 60
    assert set(cluster.stop(*cluster.nodes)) == {0}
    assert cluster.verify(cluster.nodes) == []


async def post_when_upgraded(client: Client, requests: list[Transfer]) -> list[tuple[Outcome, int | None]]:
    async with asyncio.timeout(HEAL_S_MAX):
        while True:
            try:
                return [(result.outcome, result.moved) for result in map(client.post_transfer, requests)]
            except Fault as fault:
                if fault.reason != "CALL_UNKNOWN":
                    raise
            await asyncio.sleep(0.2)


def test_payroll_of_the_previous_release_continues_and_pays_nobody_twice(
    old_cluster: MixedCluster, tmp_path: Path
) -> None:
    file, day = tmp_path / "pay.csv", datetime.now(UTC).date()
    file.write_text("account,amount,description\n" + "".join(f"{person},1.00,Salary\n" for person in PEOPLE))
    command = (
        "job",
        "run",
        "payroll",
        str(file),
        "--from",
        str(BANK),
        "--day",
        str(day),
        "--json",
        "--server",
        old_cluster.router,
    )
    first_run = forked_servers.run(*command, timeout_s=HEAL_S_MAX, release=OLD_RELEASE)
    assert json.loads(first_run.stdout)["paid"] == 5, first_run.stderr

    with Client(old_cluster.router, timeout_s=HEAL_S_MAX) as client:
        client.create_account(Account(PEOPLE[-1], "EUR"))
        reports = [json.loads(run(*command, timeout_s=HEAL_S_MAX).stdout) for _ in range(2)]

        assert [(report["paid"], report["paid_before"], report["paid_otherwise"]) for report in reports] == [
            (1, 5, 0),
            (0, 6, 0),
        ]
        assert {balance.posted for balance in client.balances(PEOPLE)} == {100}
        assert [found.transfer.credit for found in client.find_transfers(metadata={"run": f"payroll-{day}"})] == [
            PEOPLE[-1].bytes
        ]
