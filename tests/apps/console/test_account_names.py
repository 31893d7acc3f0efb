"""The console shows accounts by name on every page, to visitors who may read those accounts."""

import re
from pathlib import Path

import pytest

from engine.config import SecurityConfig
from engine.rpc.tls.certificates import client_name
from operations.common.credentials import OPERATOR
from operations.common.values import id_text
from operations.local_cluster.certificates import build_client_specs, issue_certificates
from postingengine.v1.transfer_pb2 import TransferKind
from tests.support.apps.console_server import console
from tests.support.apps.console_visitors import GRANTED, grant_roles
from tests.support.clusters.running_cluster import Running, running, two_groups
from tests.support.clusters.running_node import CLUSTER_ID, identity, write_cluster
from tests.support.security.secure_cluster import DAYS, secured, shown_by

PAYER, PAYEE = identity(1), identity(2)


async def reserve(cluster: Running) -> str:
    """Create two named accounts and a reservation between them; return the id of the reservation."""
    await cluster.node.make_accounts(PAYER, name="Anna <savings>")
    await cluster.node.make_accounts(PAYEE, name="Corner shop")
    reservation = cluster.pay(PAYER, PAYEE, 500, kind=TransferKind.TRANSFER_KIND_RESERVE, reference_text="order 7")
    assert await cluster.post(reservation) == [1]
    return id_text(reservation.id)


async def test_every_page_that_mentions_an_account_shows_its_name(tmp_path: Path) -> None:
    config = two_groups(tmp_path)
    write_cluster(config, tmp_path)
    async with running(config) as cluster, console(tmp_path) as browser:
        reservation = await reserve(cluster)
        for path in ("/find?q=order+7", "/open", "/load", "/now"):
            await browser.until(path, "Anna &lt;savings&gt;")
            page = (await browser.get(path)).text
            assert id_text(PAYER) not in re.sub("<[^>]*>", "", page), path
        assert "Corner shop" in (await browser.get(f"/transfer/{reservation}")).text
        assert re.search("<title>[^<]*Corner shop", (await browser.get(f"/account/{id_text(PAYEE)}")).text)


@pytest.mark.long
async def test_console_hides_account_names_from_an_auditor_without_the_read_role(tmp_path: Path) -> None:
    config = secured(two_groups(tmp_path), tmp_path)
    write_cluster(config, tmp_path)
    assert isinstance(config.security, SecurityConfig)
    issue_certificates(Path(config.security.folder), CLUSTER_ID, build_client_specs(GRANTED), DAYS)
    operator, auditor = (shown_by(config, client_name(name)) for name in (OPERATOR, "auditor"))
    async with running(config, operator.credentials) as cluster:
        await reserve(cluster)
        await grant_roles(cluster)
        async with console(tmp_path) as served:
            await served.shown(operator.context).until("/open", "Corner shop")
            for path in ("/open", "/now"):
                page = (await served.shown(auditor.context).get(path)).text
                assert id_text(PAYEE) in page
                assert "Corner shop" not in page
