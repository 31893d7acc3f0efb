"""Tests that each group lists its open reservations with the code and reference that the caller supplied."""

from pathlib import Path

import pytest

from postingengine.v1.admin_service_pb2 import ListOpenRequest
from postingengine.v1.transfer_pb2 import TransferKind
from tests.support.clusters.running_cluster import running, two_groups

RESERVE = TransferKind.TRANSFER_KIND_RESERVE


@pytest.mark.long
async def test_reservations_are_listed_with_code_and_reference(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("engine.service.reading.open_list.IDS_PER_JOB_MAX", 2)
    async with running(two_groups(tmp_path)) as cluster:
        here, there = cluster.accounts(0, 2), cluster.accounts(1)
        await cluster.node.make_accounts(*here, *there)
        holds = [
            cluster.pay(here[0], other, kind=RESERVE, code=number, reference=bytes([number]) * 16 if number else b"")
            for number, other in enumerate([here[1], there[0], here[1], there[0], here[1]])
        ]
        assert await cluster.post(*holds) == [1] * len(holds)
        wanted = {hold.id: (hold.code, hold.reference) for hold in holds}
        for group, count in ((0, 5), (1, 2)):
            page = await cluster.node.admin.ListOpen(ListOpenRequest(groups=[group]), timeout=30)
            found = {one.id: (one.code, one.reference) for one in page.reservations}
            assert len(found) == count
            assert found.items() <= wanted.items()


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("rows_per_job", [2, 1 << 17])
async def test_pages_of_a_large_table_have_all_reservations_oldest_first(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, rows_per_job: int
) -> None:
    monkeypatch.setattr("engine.service.reading.open_list.ROWS_PER_JOB_MAX", rows_per_job)
    async with running(two_groups(tmp_path)) as cluster:
        payer, payee = cluster.accounts(0, 2)
        await cluster.node.make_accounts(payer, payee)
        holds = [cluster.pay(payer, payee, kind=RESERVE) for _ in range(7)]
        assert await cluster.post(*holds) == [1] * len(holds)
        release = cluster.pay(payer, payee, 0, kind=TransferKind.TRANSFER_KIND_RELEASE, followed=holds[1].id)
        newest = cluster.pay(payer, payee, kind=RESERVE)  # gets its row in the table
        assert await cluster.post(release) == await cluster.post(newest) == [1]
        request, found = ListOpenRequest(groups=[0], page_size=3), list[bytes]()
        pages = 0
        while not pages or request.page_token:
            page = await cluster.node.admin.ListOpen(request, timeout=30)
            found += [one.id for one in page.reservations]
            request.page_token, pages = page.next_page_token, pages + 1
        assert found == [one.id for one in (holds[0], *holds[2:], newest)]
        assert pages == 3
