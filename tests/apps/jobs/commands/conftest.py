"""The fixture that the tests of payrolls share."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.clusters.payer import Payer
from tests.support.clusters.running_cluster import running, two_groups


@pytest.fixture
async def payer(tmp_path: Path) -> AsyncIterator[Payer]:
    async with running(two_groups(tmp_path)) as cluster:
        made = Payer(cluster, tmp_path)
        await cluster.node.make_accounts(made.account, *made.people)
        await cluster.node.make_accounts(made.other, flags=["ACCOUNT_FLAG_DEBITS_MUST_NOT_EXCEED_CREDITS"])
        made.people.append(cluster.accounts(1, 3)[2])
        yield made
