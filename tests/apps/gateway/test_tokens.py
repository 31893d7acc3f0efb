"""In a secure cluster, every request through the gateway has its own caller's identity and roles, and no others."""

import ssl
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final

import httpx
import pytest

from postingengine.testing import executable
from tests.support.clusters.gateway_cluster import WAIT_S_MAX, GatewayCluster, gateway_cluster, read_events, wait_for
from tests.support.ports import free_address, free_port
from tests.support.security.secure_cluster import TOKEN_ISSUER
from tests.support.security.tokens import THEIRS, token, write_keys

pytestmark = pytest.mark.long

GRANTS: Final = {
    "client/operator": ("admin", "read", "operate"),
    "backoffice": ("accounts", "read"),
    "onboarding": ("accounts",),
    "till": ("post", "--ledger", "EUR"),
    "webshop": ("post", "read", "--ledger", "EUR"),
    "tenant": ("post", "read", "--owner", "bakery"),
}
PAYMENT: Final = {"debit": "name:alice", "credit": "name:shop", "amount": "1.00", "ledger": "EUR"}


class Callers:
    """Sends the requests of all callers over the same connections."""

    def __init__(self, cluster: GatewayCluster, http: httpx.Client) -> None:
        self.http, self._cluster_id = http, cluster.state()["cluster_id"]
        self._tokens = {name: token(sub=name, aud=self._cluster_id) for name in (*GRANTS, "stranger")}

    def headers(self, name: str, **claims: Any) -> dict[str, str]:
        signed = token(**{"sub": name, "aud": self._cluster_id} | claims) if claims else self._tokens[name]
        return {"Authorization": f"Bearer {signed}"}

    def get(self, name: str, path: str) -> httpx.Response:
        return self.http.get(path, headers=self.headers(name))

    def post(self, name: str, path: str, **body: object) -> httpx.Response:
        return self.http.post(path, json=body, headers=self.headers(name))


def init_cluster(folder: Path) -> None:
    options = ("--folder", str(folder), "--groups", "1", "--replicas", "1", "--ledger", "EUR:2", "--ledger", "USD:2")
    subprocess.run([executable(), "init", *options], capture_output=True, timeout=WAIT_S_MAX, check=True)


@pytest.fixture(scope="module")
def callers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callers]:
    folder = tmp_path_factory.mktemp("secure")
    init_cluster(folder)
    before, _, routers = (folder / "cluster.yml").read_text().rpartition("- {grpc:")
    security = f"security: {{token_issuer: '{TOKEN_ISSUER}'}}\n"
    (folder / "cluster.yml").write_text(f'{before}- {{tokens: "{free_address()}", grpc:{routers}{security}')
    write_keys(folder / "certificates")
    with gateway_cluster(folder, "--secure") as cluster:
        for name, roles in GRANTS.items():
            cluster.run("roles", "grant", name, *roles)
        with cluster.connect(verify=ssl.create_default_context(cafile=folder / "certificates/ca.pem")) as http:
            callers = Callers(cluster, http)
            wait_for(lambda: callers.get("stranger", "/v1/ledgers").status_code == 403)
            for name, ledger in (("alice", "EUR"), ("shop", "EUR"), ("dollars", "USD"), ("more-dollars", "USD")):
                callers.post("backoffice", "/v1/accounts", id=f"name:{name}", ledger=ledger).raise_for_status()
            yield callers


def test_a_request_without_a_valid_token_is_rejected_on_every_path(callers: Callers) -> None:
    assert callers.http.base_url.scheme == "https"
    invalid_headers = (
        {},
        {"Authorization": "Basic dGlsbDp0aWxs"},
        {"Authorization": "Bearer nonsense"},
        callers.headers("webshop", key=THEIRS),
        callers.headers("webshop", exp=time.time() - 3600),
    )
    for headers in invalid_headers:
        response = callers.http.post("/v1/transfers", json={"id": "name:stolen", **PAYMENT}, headers=headers)
        assert (response.status_code, response.headers["www-authenticate"]) == (401, "Bearer")
        for path in ("/v1/ledgers", "/v1/accounts/name:shop", "/v1/events", "/metrics"):
            assert callers.http.get(path, headers=headers).status_code == 401
    assert callers.get("webshop", "/v1/transfers/name:stolen").status_code == 404
    assert [callers.http.get(path).status_code for path in ("/readyz", "/docs", "/openapi.json")] == [200] * 3
    assert callers.get("till", "/metrics").status_code == 200


def test_gateway_returns_403_if_the_caller_lacks_the_role_for_the_operation_or_ledger(callers: Callers) -> None:
    dollars = {"debit": "name:dollars", "credit": "name:more-dollars", "amount": "1", "ledger": "USD"}
    denied = (
        callers.post("till", "/v1/accounts", id="name:new", ledger="EUR"),
        callers.post("till", "/v1/transfers", id="name:dollars-1", **dollars),
        callers.post("till", "/v1/transfers", id="name:forced", flags=["force"], **PAYMENT),
        callers.post("backoffice", "/v1/chains", transfers=[{"id": "name:leg", **PAYMENT}]),
        callers.get("till", "/v1/accounts/name:shop"),
        callers.get("webshop", "/v1/accounts/name:dollars"),
        callers.get("webshop", "/v1/accounts/name:dollars/statement"),
        callers.get("webshop", "/v1/events"),
    )
    assert [(response.status_code, response.json()["code"]) for response in denied] == [(403, "ROLE_MISSING")] * 8


def test_a_caller_without_any_role_is_told_the_role_that_its_request_needs(callers: Callers) -> None:
    denied = {
        "post": callers.post("stranger", "/v1/transfers", id="name:denied", **PAYMENT),
        "accounts": callers.post("stranger", "/v1/accounts", id="name:denied", ledger="EUR"),
        "read": callers.get("stranger", "/v1/accounts"),
        "operate": callers.post("stranger", "/v1/days/2001-03-01/close"),
        "audit": callers.get("stranger", "/v1/days/2001-03-01/report"),
    }
    for role, response in denied.items():
        assert (response.status_code, f"needs the role {role}:" in response.json()["detail"]) == (403, True)
        is_safe_for_tenants = role in ("post", "read")
        advice = "limit it with --owner OWNER" if is_safe_for_tenants else "never give it to a tenant"
        assert advice in response.json()["detail"]


def test_a_tenant_pays_from_and_reads_only_its_own_accounts(callers: Callers) -> None:
    for name in ("bakery-till", "bakery-safe"):
        callers.post("backoffice", "/v1/accounts", id=f"name:{name}", ledger="EUR", owner="bakery").raise_for_status()
    own_payment = PAYMENT | {"debit": "name:bakery-till", "credit": "name:bakery-safe"}
    responses = (
        callers.post("tenant", "/v1/transfers", id="name:takings", **own_payment),
        callers.post("tenant", "/v1/transfers", id="name:theft", **own_payment | {"debit": "name:alice"}),
        callers.get("tenant", "/v1/accounts/name:alice"),
    )
    assert [response.status_code for response in responses] == [201, 403, 403]
    accounts = callers.get("tenant", "/v1/accounts").json()["data"]
    assert sorted(account["balance"] for account in accounts) == ["-1.00", "1.00"]


def test_history_and_business_days_need_their_own_roles(callers: Callers) -> None:
    (creation,) = callers.get("webshop", "/v1/accounts/name:shop/history").json()["data"]
    assert creation["caller"].endswith("backoffice")
    assert callers.get("webshop", "/v1/accounts/name:dollars/history").status_code == 403
    assert callers.post("backoffice", "/v1/days/2001-03-01/close").status_code == 403
    assert callers.get("backoffice", "/v1/days/2001-03-01/report").status_code == 403
    assert callers.get("backoffice", "/v1/days").json()["closed"] == []


def test_permission_denied_error_suggests_a_workaround_or_the_grant_command(callers: Callers) -> None:
    callers.post("till", "/v1/transfers", id="name:sale", **PAYMENT).raise_for_status()
    reversal = callers.post("till", "/v1/transfers/name:sale/reversals", id="name:refund")
    assert "`debit`, `credit` and `ledger`" in reversal.json()["detail"]
    update = {"id": "name:update", "expected_version": 1, "frozen": False, "overdraft_limit": "0"}
    assert "send `ledger`" in callers.post("onboarding", "/v1/accounts/name:shop/updates", **update).json()["detail"]
    assert "add the parameter `ledger`" in callers.get("webshop", "/v1/events").json()["detail"]
    for path in ("/v1/accounts", "/v1/totals", "/v1/accounts?ledger=EUR"):
        response = callers.get("webshop", path)
        assert (response.status_code, "EUR" in response.text, "USD" in response.text) == (200, True, False)
    detail = callers.get("webshop", "/v1/accounts?ledger=USD").json()["detail"]
    assert "in ledger USD:" in detail
    assert detail.endswith("--ledger USD`")


def test_gateway_returns_403_only_for_the_batch_item_whose_ledger_the_caller_may_not_use(callers: Callers) -> None:
    dollars = {"id": "name:row-2", "debit": "name:dollars", "credit": "name:more-dollars", "ledger": "USD"}
    response = callers.post("till", "/v1/batches", transfers=[PAYMENT | {"id": "name:row-1"}, PAYMENT | dollars])
    posted, denied = response.json()["results"]
    assert (posted["status"], denied["status"]) == (201, 403)
    assert "in ledger USD:" in denied["problem"]["detail"]


def test_id_conflict_hides_the_differing_field_from_a_caller_without_read_permission(callers: Callers) -> None:
    callers.post("till", "/v1/transfers", id="name:described", **PAYMENT).raise_for_status()
    conflict = callers.post("till", "/v1/transfers", id="name:described", description="New", **PAYMENT)
    assert (conflict.status_code, conflict.json()["field"]) == (409, "id")


def test_a_caller_without_the_read_role_commits_a_hold_by_naming_its_accounts(callers: Callers) -> None:
    callers.post("till", "/v1/holds", id="name:hold", **PAYMENT).raise_for_status()
    assert callers.post("till", "/v1/holds/name:hold/commit", id="name:capture").status_code == 403
    commit = callers.post("till", "/v1/holds/name:hold/commit", id="name:capture", **PAYMENT | {"amount": "all"})
    assert (commit.status_code, commit.json()["amount"]) == (201, "1.00")


def test_a_caller_without_the_read_role_gets_the_outcome_but_no_balances(callers: Callers) -> None:
    receipt = callers.post("till", "/v1/transfers", id="name:curious", balances=True, **PAYMENT).json()
    assert (receipt["outcome"], receipt["debit_balance"], receipt["credit_balance"]) == ("POSTED", None, None)
    assert "role read" in receipt["balances_error"]


def test_concurrent_callers_keep_their_own_identities(callers: Callers) -> None:
    names = ["till", "backoffice", "webshop", "stranger"] * 40

    def pay(number: int) -> httpx.Response:
        return callers.post(names[number], "/v1/transfers", id=f"name:mixed-{number}", code=7, **PAYMENT)

    with ThreadPoolExecutor(32) as threads:
        responses = list(threads.map(pay, range(len(names))))
    assert [response.status_code for response in responses] == [201, 403] * 80
    expected = {
        response.json()["id"]: name for response, name in zip(responses, names, strict=True) if response.is_success
    }
    url = "/v1/events?from=1970-01-01T00:00:00Z&ledger=EUR&code=7"
    with callers.http.stream("GET", url, headers=callers.headers("webshop")) as stream:
        recorded = {event["id"]: event["caller"] for _, event in zip(expected, read_events(stream), strict=False)}
    assert recorded == expected


def test_gateway_refuses_to_start_on_a_tls_cluster_without_a_token_port(tmp_path: Path) -> None:
    init_cluster(tmp_path)
    for arguments in (("up", "--secure", "--http", str(free_port())), ("gateway", "--listen", free_address())):
        command = [executable(), *arguments, "--folder", str(tmp_path)]
        result = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S_MAX, check=False)
        assert result.returncode != 0
        assert "no router accepts tokens" in result.stderr
