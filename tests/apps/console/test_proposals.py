"""The console lists open proposals to the callers that ListProposals would show them to."""

import pytest

from engine.rpc.tls.certificates import client_name
from postingengine import Account, Transfer, id_of_name
from postingengine.v1.admin_service_pb2 import ChangeRolesRequest
from tests.support.apps.console_server import console
from tests.support.security.approval_cluster import DOLLARS, GRANTS, MORE_DOLLARS, approval_cluster, grant
from tests.support.security.secure_cluster import shown_by


@pytest.mark.long
async def test_each_visitor_sees_the_proposals_of_the_api_as_text(tmp_path):
    async with approval_cluster(tmp_path) as bank:
        await bank.operator.create_account(Account(alice := id_of_name("alice"), "EUR", name="Alice Lee"))
        proposals = [
            await bank.clients["teller"].propose(Transfer(bank.payer, alice, 1250, "EUR"), reason="<b>urgent</b>"),
            await bank.maker.propose([Transfer(DOLLARS, MORE_DOLLARS, 1, "USD") for _ in range(21)]),
            await bank.maker.propose(ChangeRolesRequest(grant=[grant("shop", "force")])),
        ]
        async with console(tmp_path) as served:
            browsers = {name: served.shown(shown_by(bank.cluster.config, client_name(name)).context) for name in GRANTS}
            await browsers["checker"].until("/proposals", "Alice Lee")
            pages = {name: (await browser.get("/proposals")).text for name, browser in browsers.items()}
        for name, page in pages.items():
            listed = {proposal.id for proposal in await bank.clients[name].proposals()}
            assert {proposal.id for proposal in proposals if str(proposal.id) in page} == listed, name
    assert [name for name, page in pages.items() if "No proposal" in page] == ["shop"]
    for text in (
        "Transfer of 12.50 EUR",
        "&lt;b&gt;urgent",
        "Only 20 of 21 items",
        "client/shop",
        "21 transfers of 0.21 USD",
        "dry run 1 of 1",
    ):
        assert text in pages["checker"]
    assert "Alice Lee" not in pages["both"], "a name needs the role read"
    assert "<code>audit</code>" in pages["shop"] and "<code>audit</code>" not in pages["checker"]
