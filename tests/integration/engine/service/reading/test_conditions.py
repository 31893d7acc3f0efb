"""Tests that statements stay complete if conditions lie between their entries."""

from pathlib import Path

import pytest

from engine.core.conditions import AT_MOST, CONDITION_CODE_MIN
from engine.storage.views.queries import statements
from postingengine.common.amounts import signed
from postingengine.v1.posting_service_pb2 import ListEntriesRequest
from tests.support.clusters.running_node import cluster, identity, running_node, transfer

ALICE, BOB = identity(0xA11CE), identity(0xB0B)
FLAGS = [f"TRANSFER_FLAG_{name}" for name in ("LINKED", "BALANCING_DEBIT", "KEEP_REST")]
CONDITION_COUNTS = (0, 1, 1, 30, 0, 3, 2)
"""The number of conditions before each payment."""


@pytest.mark.parametrize("skipped_max", [statements.SKIPPED_CONDITIONS_MAX, 4])
async def test_statement_pages_skip_conditions(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, skipped_max: int):
    monkeypatch.setattr(statements, "SKIPPED_CONDITIONS_MAX", skipped_max)
    async with running_node(cluster(tmp_path)) as node:
        await node.make_accounts(ALICE, BOB)
        for number, count in enumerate(CONDITION_COUNTS, 1):
            ids, code = range(100 * number, 100 * number + count), CONDITION_CODE_MIN + AT_MOST
            await node.post(
                *(transfer(id, ALICE, BOB, 5, flags=FLAGS, code=code) for id in ids), transfer(number, ALICE, BOB, 1)
            )
        for options in ({}, {"newest_first": True}, {"basis": "BASIS_VALUE"}):
            request, pages = ListEntriesRequest(account=BOB, page_size=2, **options), []
            while not pages or request.page_token:
                response = await node.posting.ListEntries(request, timeout=10)
                request.page_token = response.next_page_token
                pages.append([(entry.transfer_id, signed(entry.running_balance)) for entry in response.entries])
            expected = [(identity(number), number) for number in range(1, 8)][:: -1 if request.newest_first else 1]
            assert [entry for page in pages for entry in page] == expected
            assert ([len(page) for page in pages] == [2, 2, 2, 1]) == (skipped_max > max(CONDITION_COUNTS))
