"""Proposals over HTTP, with tokens on a secure cluster of two groups.

After a change to an example or a response, run these tests with `RECORD_RESPONSES=1` to write the responses again.
"""

import json
import os
import re

import httpx
import pytest
import pytest_asyncio

from apps.gateway.application import OPERATIONS, Gateway
from apps.gateway.openapi import build_document
from apps.gateway.reference_page import RESPONSES_FILE
from apps.gateway.resources.proposals import _PROPOSABLE
from apps.gateway.sessions import SessionPool
from postingengine import AsyncClient, token_credentials
from postingengine.v1.admin_service_pb2 import RoleGrant
from tests.support.paths import ROOT
from tests.support.security.approval_cluster import GRANTS, approval_cluster
from tests.support.security.secure_cluster import shop
from tests.support.security.tokens import token

pytestmark = [pytest.mark.long, pytest.mark.asyncio(loop_scope="module")]

RESPONSES_PATH = ROOT / "apps/gateway" / RESPONSES_FILE
PATHS = build_document(OPERATIONS, needs_tokens=True)["paths"]
VARYING_TEXT = re.compile(r'"[0-9a-f]{32}"|"20[0-9-]+T[0-9:.]+Z"')
PAYMENT = {"debit": "name:dana", "credit": "name:bakery", "amount": "1.00", "ledger": "EUR"}


class Callers:
    """Sends requests to a gateway with the token of any caller."""

    def __init__(self, bank, http):
        self.bank, self._http = bank, http
        self._tokens = {name: token(sub=name) for name in GRANTS}

    async def send(self, caller, path, body=None, status=200):
        headers = {"Authorization": f"Bearer {self._tokens[caller]}"}
        response = await self._http.request("GET" if body is None else "POST", path, json=body, headers=headers)
        assert response.status_code == status, response.text
        return response.json()

    async def propose(self, id, path, body, caller="maker", status=201):
        return await self.send(caller, "/v1/proposals", {"id": f"name:{id}", "path": path, "body": body}, status)

    async def decide(self, proposal, decision="approve", caller="checker", status=200):
        return await self.send(
            caller, f"/v1/proposals/{proposal['id']}/{decision}", {"digest": proposal["digest"]}, status
        )


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def callers(tmp_path_factory):
    async with approval_cluster(tmp_path_factory.mktemp("bank")) as bank:
        grants = [RoleGrant(name=name, role=role, ledger=ledger) for name in GRANTS for role, ledger in GRANTS[name]]
        await bank.change_roles(grant=grants)
        config = bank.cluster.config
        sessions = SessionPool(
            lambda token, _: AsyncClient(
                config.routers[0].tokens, credentials=token_credentials(token, shop(config).ca)
            ),
            needs_tokens=True,
            sessions_max=len(GRANTS),
        )
        transport = httpx.ASGITransport(Gateway(sessions, None, ()))
        async with httpx.AsyncClient(transport=transport, base_url="http://gateway.example") as http:
            yield Callers(bank, http)
        await sessions.close()


def find_example(path):
    return PATHS[path]["post"]["requestBody"]["content"]["application/json"]["example"]


async def test_every_proposable_example_takes_effect_after_its_approval(callers):
    await callers.bank.operator.lock_period("2026-01-31")
    ids = {
        "{account}": "name:dana",
        "{transfer}": "name:sale-1",
        "{hold}": "name:deposit-1",
        "{payment}": "name:sale-5",
    }
    paths = [
        *(
            "accounts",
            "accounts/batches",
            "transfers",
            "transfers/{transfer}/reversals",
            "transfers/{transfer}/refunds",
        ),
        *("holds", "holds/{hold}/adjust", "holds/{hold}/commit", "holds/{hold}/release", "chains", "batches"),
        *("splits", "allocations", "payments", "payments/{payment}/adjust", "payments/{payment}/commit"),
        *("payments/{payment}/release", "payments/{payment}/refunds"),
        *("books/unlock", "accounts/{account}/updates"),
    ]
    assert {f"/v1/{path}" for path in paths} == {operation.path for _, operation in _PROPOSABLE}
    for number, template in enumerate(f"/v1/{path}" for path in paths):
        path, body = re.sub("{.*}", lambda name: ids[name[0]], template), find_example(template)
        if template == "/v1/payments/{payment}/commit":
            body = body | {"keep_rest": True}
        proposal = await callers.propose(f"example-{number}", path, body)
        assert proposal["items"] and (await callers.decide(proposal))["state"] == "done", path
    assert (await callers.send("checker", "/v1/accounts/name:dana"))["frozen"]
    thaw = {"id": "name:thaw", "expected_version": 2, "frozen": False}
    await callers.send("operator", "/v1/accounts/name:dana/updates", thaw, 201)


async def test_two_proposed_commits_get_their_legs_at_their_approval(callers):
    for name in ("voucher", "wallet", "till", "issuer"):
        await callers.send("operator", "/v1/accounts", {"id": f"name:{name}", "ledger": "EUR"}, 201)
    funding = {"id": "name:funding", "debit": "name:issuer", "credit": "name:voucher", "amount": "40", "ledger": "EUR"}
    await callers.send("operator", "/v1/transfers", funding, 201)
    hold = {"id": "name:basket", "kind": "reserve", "credit": "name:till", "amount": "100", "ledger": "EUR"}
    await callers.send("operator", "/v1/payments", hold | {"sources": ["name:voucher", "name:wallet"]}, 201)
    commit = {"amount": "30", "keep_rest": True}
    proposals = [
        await callers.propose(name, "/v1/payments/name:basket/commit", commit | {"id": f"name:{name}-parcel"})
        for name in ("first", "second")
    ]
    for proposal in proposals:
        assert (proposal["kind"], (await callers.decide(proposal))["state"]) == ("payments", "done")
    accounts = [await callers.send("operator", f"/v1/accounts/name:{name}") for name in ("voucher", "wallet")]
    assert [account["balance"] for account in accounts] == ["0.00", "-20.00"]


async def test_errors_name_the_next_step(callers):
    payment = PAYMENT | {"id": "name:errors"}
    denial = await callers.send("maker", "/v1/transfers", payment, 403)
    assert denial["code"] == "APPROVAL_REQUIRED" and "POST /v1/proposals" in denial["detail"]
    for path, body, field in (
        ("/v1/books/lock", {"date": "2026-01-31"}, "path"),
        ("/v1/dry-runs/payments", find_example("/v1/payments"), "path"),
        ("/v1/transfers", PAYMENT, "body.id"),
        ("/v1/payments", find_example("/v1/payments") | {"amount": "0.001"}, "body.amount"),
        ("/v1/splits", find_example("/v1/splits") | {"remainder_to": "bakery"}, "body.remainder_to"),
        ("/v1/transfers", payment | {"amount": "0.001"}, "body.amount"),
    ):
        assert (await callers.propose("invalid", path, body, status=400))["field"] == field
    proposal = await callers.propose("errors", "/v1/transfers", payment | {"credit": "name:nobody"}, "both")
    await callers.send("operator", "/v1/transfers/name:errors", status=404)
    assert (await callers.decide(proposal, caller="both", status=403))["code"] == "APPROVAL_REQUIRED"
    assert (await callers.decide(proposal | {"digest": "0" * 32}, status=400))["code"] == "PROPOSAL_DIFFERS"
    assert "_ACCOUNT_UNKNOWN" in (await callers.decide(proposal, status=422))["detail"]
    await callers.send("shop", f"/v1/proposals/{proposal['id']}", status=404)


async def test_example_requests_get_the_documented_responses(callers):
    for name in ("dana", "bakery"):
        await callers.send("operator", "/v1/accounts", {"id": f"name:{name}", "ledger": "EUR"}, 201)
    example = find_example("/v1/proposals")
    responses = {"create_proposal": (proposal := await callers.send("maker", "/v1/proposals", example, 201))}
    responses["list_proposals"] = await callers.send("checker", "/v1/proposals")
    responses["get_proposal"] = await callers.send("checker", "/v1/proposals/name:proposal-1")
    responses["approve_proposal"] = await callers.decide(proposal)
    other = await callers.send("maker", "/v1/proposals", example | {"id": "name:proposal-2"}, 201)
    responses["reject_proposal"] = await callers.decide(other, "reject")
    if os.environ.get("RECORD_RESPONSES"):
        RESPONSES_PATH.write_text(json.dumps(json.loads(RESPONSES_PATH.read_text()) | responses, indent=2) + "\n")
    documented = json.loads(RESPONSES_PATH.read_text())
    for name, response in responses.items():
        assert VARYING_TEXT.sub("", json.dumps(response)) == VARYING_TEXT.sub("", json.dumps(documented[name])), name
