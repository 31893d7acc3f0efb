"""Routers fetch the identity provider's keys, follow their rotation, and keep the last keys during an outage."""

import asyncio
import json
import threading
import time
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import jwt
import msgspec
import pytest
from cryptography.hazmat.primitives.asymmetric import ec

from engine.config import SecurityConfig
from engine.rpc.faults import UNAUTHENTICATED, UNAVAILABLE, CallFailed
from operations.common.credentials import OPERATOR
from operations.local_cluster.certificates import build_client_specs, issue_certificates
from postingengine import AsyncClient, token_credentials
from router import token_keys
from router.downloads import DOCUMENT_BYTES_MAX
from router.token_keys import ProviderKeys
from router.tokens import TokenVerifier
from tests.support.apps.console_server import console
from tests.support.clusters.running_cluster import running, two_groups
from tests.support.clusters.running_node import CLUSTER_ID, write_cluster
from tests.support.ports import free_address
from tests.support.security.private_authority import create_server_context
from tests.support.security.secure_cluster import DAYS, TOKEN_ISSUER, Shown, secured, shop
from tests.support.security.tokens import OURS, THEIRS, token

DISCOVERY_PATH = "/.well-known/openid-configuration"
OLD_TOKEN, NEW_TOKEN = f"Bearer {token()}", f"Bearer {token(THEIRS, 'two')}"


def key_set(**keys):
    entries = [
        json.loads(jwt.algorithms.ECAlgorithm.to_jwk(key.public_key())) | {"kid": id} for id, key in keys.items()
    ]
    return {"keys": entries}


class Provider(HTTPServer):
    """An identity provider on loopback. A document is a JSON value, a status code, or a path to redirect to."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), ProviderHandler)
        self.url, self.requests = f"http://127.0.0.1:{self.server_port}", 0
        discovery = {"issuer": TOKEN_ISSUER, "jwks_uri": f"{self.url}/keys"}
        self.documents = {DISCOVERY_PATH: discovery, "/keys": key_set(one=OURS), "/other": key_set(two=THEIRS)}


class ProviderHandler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.server.requests += 1
        document = 403 if "urllib" in self.headers["user-agent"] else self.server.documents[self.path]
        self.send_response({int: document, str: 302}.get(type(document), 200))
        self.send_header("Location", document if isinstance(document, str) else "")
        self.end_headers()
        self.wfile.write(json.dumps(document).encode())

    def log_message(self, *_):
        pass


@pytest.fixture
def provider(monkeypatch):
    monkeypatch.setenv("no_proxy", "*")
    with Provider() as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


def finish_fetches():
    for thread in threading.enumerate():
        if thread.name == "token-keys":
            thread.join(60)


def connect(provider):
    keys = ProviderKeys(provider.url + DISCOVERY_PATH, TOKEN_ISSUER)
    finish_fetches()
    return keys, TokenVerifier(CLUSTER_ID, keys, TOKEN_ISSUER)


def refresh(keys, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(token_keys, "REFRESH_INTERVAL_S", 0)
        patch.setattr(token_keys, "FETCH_INTERVAL_S_MIN", 0)
        keys.reload()
    finish_fetches()


def status_of(tokens, header):
    try:
        tokens.verify(header)
    except CallFailed as error:
        return error.fault.code
    return "OK"


def final_status_of(keys, tokens, header, monkeypatch):
    """Return the status of a token that is repeated after a fetch."""
    assert status_of(tokens, header) == UNAVAILABLE
    refresh(keys, monkeypatch)
    return status_of(tokens, header)


@pytest.fixture(autouse=True)
def no_fetch_is_due(monkeypatch):
    monkeypatch.setattr(token_keys, "REFRESH_INTERVAL_S", 3600)
    monkeypatch.setattr(token_keys, "FETCH_INTERVAL_S_MIN", 3600)


@pytest.mark.parametrize("remaining", [{"two": THEIRS}, {}])
def test_a_withdrawn_key_refuses_even_a_cached_token(provider, monkeypatch, remaining):
    keys, tokens = connect(provider)
    assert tokens.verify(OLD_TOKEN).name == "pay.example"
    provider.documents["/keys"] = key_set(**remaining)
    refresh(keys, monkeypatch)
    assert final_status_of(keys, tokens, OLD_TOKEN, monkeypatch) == UNAUTHENTICATED


def test_tokens_with_unknown_keys_cannot_flood_the_provider(provider):
    _, tokens = connect(provider)
    assert {status_of(tokens, NEW_TOKEN) for _ in range(20)} == {UNAVAILABLE}
    finish_fetches()
    assert provider.requests == 2


@pytest.mark.parametrize(
    ("path", "document", "cause"),
    [
        ("/keys", 503, "503"),
        ("/keys", "/other", "302"),
        ("/keys", ["no key set"], "Expected `object`"),
        ("/keys", {"keys": [], "padding": "x" * DOCUMENT_BYTES_MAX}, "has more than"),
        (DISCOVERY_PATH, {"issuer": "https://other.example", "jwks_uri": ""}, "describes the issuer"),
        (DISCOVERY_PATH, {"issuer": TOKEN_ISSUER, "jwks_uri": "file:///keys.json"}, "does not use HTTPS"),
    ],
    ids=["outage", "redirect", "wrong type", "too large", "other issuer", "unprotected address"],
)
def test_the_last_keys_stay_valid_while_the_provider_fails(provider, monkeypatch, caplog, path, document, cause):
    keys, tokens = connect(provider)
    healthy, provider.documents[path] = provider.documents[path], document
    refresh(keys, monkeypatch)
    assert cause in caplog.text
    assert status_of(tokens, OLD_TOKEN) == "OK"
    assert status_of(tokens, NEW_TOKEN) == UNAVAILABLE
    restarted_keys, restarted = connect(provider)
    assert status_of(restarted, OLD_TOKEN) == UNAVAILABLE
    provider.documents[path] = healthy
    refresh(restarted_keys, monkeypatch)
    assert status_of(restarted, OLD_TOKEN) == "OK"
    assert final_status_of(restarted_keys, restarted, NEW_TOKEN, monkeypatch) == UNAUTHENTICATED


@pytest.mark.parametrize("start", [b"HTTP/1.0 200 OK\r\nPadding: ", b"HTTP/1.0 200 OK\r\n\r\n"], ids=["header", "body"])
def test_a_response_that_trickles_does_not_prevent_the_next_fetch(provider, monkeypatch, caplog, start):
    def trickle(handler):
        with suppress(OSError):
            handler.wfile.write(start)
            for _ in range(2000):
                handler.wfile.write(b" ")
                time.sleep(0.005)

    keys, tokens = connect(provider)
    with monkeypatch.context() as patch:
        patch.setattr(token_keys, "FETCH_TIMEOUT_S", 0.1)
        patch.setattr(ProviderHandler, "do_GET", trickle)
        refresh(keys, monkeypatch)
    assert "timed out" in caplog.text
    provider.documents["/keys"] = key_set(two=THEIRS)
    refresh(keys, monkeypatch)
    assert status_of(tokens, NEW_TOKEN) == "OK"
    assert final_status_of(keys, tokens, OLD_TOKEN, monkeypatch) == UNAUTHENTICATED


@pytest.mark.parametrize("key_id", ["two", "one", None], ids=["new id", "reused id", "no id"])
def test_a_key_that_appears_just_after_a_fetch_is_served_although_a_stale_token_was_refused(
    provider, monkeypatch, key_id
):
    keys, tokens = connect(provider)
    stale_token = f"Bearer {token(ec.generate_private_key(ec.SECP256R1()), key_id)}"
    assert final_status_of(keys, tokens, stale_token, monkeypatch) == UNAUTHENTICATED
    provider.documents["/keys"] = key_set(**{key_id or "two": THEIRS})
    assert status_of(tokens, new_token := f"Bearer {token(THEIRS, key_id)}") == UNAVAILABLE
    assert status_of(tokens, stale_token) == UNAUTHENTICATED
    monkeypatch.setattr(token_keys, "FETCH_INTERVAL_S_MIN", 0)
    keys.reload()
    finish_fetches()
    assert status_of(tokens, new_token) == "OK"


@pytest.mark.parametrize(
    ("purpose", "is_served"),
    [({"use": "enc"}, False), ({"key_ops": ["wrapKey"]}, False), ({"use": "sig", "key_ops": ["verify"]}, True)],
    ids=str,
)
def test_only_a_key_for_signatures_verifies_tokens(provider, purpose, is_served):
    provider.documents["/keys"]["keys"][0].update(purpose)
    assert (status_of(connect(provider)[1], OLD_TOKEN) == "OK") is is_served


def test_access_tokens_may_have_another_issuer_than_id_tokens(provider):
    id_issuer = "https://idp.example/adfs"
    provider.documents[DISCOVERY_PATH].update(issuer=id_issuer, access_token_issuer=TOKEN_ISSUER)
    _, tokens = connect(provider)
    assert status_of(tokens, OLD_TOKEN) == "OK"
    assert status_of(tokens, f"Bearer {token(iss=id_issuer)}") == UNAUTHENTICATED


@pytest.mark.parametrize("is_trusted", [True, False])
def test_a_private_authority_without_key_usage_counts_if_it_is_named(tmp_path, monkeypatch, caplog, is_trusted):
    context, authority = create_server_context(tmp_path)
    monkeypatch.setenv("no_proxy", "*")
    if is_trusted:
        monkeypatch.setenv("SSL_CERT_FILE", str(authority))
    with Provider() as provider:
        provider.socket = context.wrap_socket(provider.socket, server_side=True)
        provider.url = provider.url.replace("http:", "https:")
        provider.documents[DISCOVERY_PATH]["jwks_uri"] = f"{provider.url}/keys"
        threading.Thread(target=provider.serve_forever, args=(0.01,), daemon=True).start()
        keys, _ = connect(provider)
        provider.shutdown()
    assert bool(keys.keys) is is_trusted
    assert ("certificate verify failed" in caplog.text) is not is_trusted


@pytest.mark.parametrize("url", ["http://idp.example/config", "idp.example", "https:", "", "http://127.0.0.1.example"])
def test_a_discovery_url_without_https_is_refused(url):
    with pytest.raises(ValueError, match="must use HTTPS"):
        SecurityConfig(token_discovery_url=url)


async def test_a_client_with_a_rotated_key_is_served_without_a_key_file(tmp_path, provider, monkeypatch):
    plain = two_groups(tmp_path)
    router = msgspec.structs.replace(plain.routers[0], tokens=free_address())
    config = secured(msgspec.structs.replace(plain, routers=(router,)), tmp_path)
    security = msgspec.structs.replace(config.security, token_discovery_url=provider.url + DISCOVERY_PATH)
    config, authority = msgspec.structs.replace(config, security=security), Path(security.folder) / "ca.pem"
    monkeypatch.setattr(token_keys, "FETCH_INTERVAL_S_MIN", 0)
    async with running(config, shop(config).credentials):
        for id, key in (("one", OURS), ("two", THEIRS)):
            provider.documents["/keys"] = key_set(**{id: key})
            credentials = token_credentials(token(key, id, sub="shop"), ca=authority)
            async with AsyncClient(router.tokens, credentials=credentials) as client:
                assert await client.ledgers()


@pytest.mark.long
async def test_a_visitor_signs_in_to_the_console_with_keys_from_the_provider(tmp_path, provider, monkeypatch):
    config = secured(two_groups(tmp_path), tmp_path)
    security = msgspec.structs.replace(config.security, token_discovery_url=provider.url + DISCOVERY_PATH)
    config = msgspec.structs.replace(config, security=security)
    write_cluster(config, tmp_path)
    issue_certificates(Path(security.folder), CLUSTER_ID, build_client_specs([OPERATOR]), DAYS)
    monkeypatch.setattr(token_keys, "FETCH_INTERVAL_S_MIN", 0)
    async with running(config, shop(config).credentials), console(tmp_path) as served:
        browser = served.shown(Shown(Path(security.folder) / "ca.pem").context)
        assert (await browser.get("/")).status == 401
        for id, key, bearer in (("one", OURS, OLD_TOKEN), ("two", THEIRS, NEW_TOKEN)):
            provider.documents["/keys"] = key_set(**{id: key})
            async with asyncio.timeout(60):
                while (page := await browser.get("/", Authorization=bearer)).status != 200:
                    await asyncio.sleep(0.05)
            assert "<h1>Health</h1>" in page.text
        assert (await browser.get("/", Authorization=f"Bearer {token(OURS, 'two')}")).status == 401
