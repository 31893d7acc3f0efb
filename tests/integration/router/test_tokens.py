"""Tests that callers can authenticate with a token instead of a certificate, and get only the roles of the token's
name.
"""

import asyncio
import json
import time
from contextlib import nullcontext
from pathlib import Path
from typing import Any, cast

import grpc
import jwt
import msgspec
import pytest
from click.testing import CliRunner
from cryptography.hazmat.primitives.asymmetric import rsa

from cli.main import posting_engine
from engine.access import callers as proven
from engine.access.authorization import ROLE_REQUIREMENTS
from engine.access.callers import CallerAuthenticator
from engine.config import ClusterConfig, SecurityConfig, parse_config
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc.faults import CallFailed
from engine.rpc.tls.certificates import load_security
from postingengine import AsyncClient, NotAllowed, Unavailable, token_credentials
from router.token_keys import KEYS_FILE, KeyFile
from router.tokens import TokenVerifier
from tests.support.clusters.running_cluster import running, two_groups
from tests.support.clusters.running_node import CLUSTER_ID, channel_to, write_cluster
from tests.support.ports import free_address
from tests.support.security.expiry_clock import ExpiryClock
from tests.support.security.roles import FOR_TOOLS, NODES_ONLY, served_at
from tests.support.security.secure_cluster import TOKEN_ISSUER, secured, shop
from tests.support.security.tokens import OURS, THEIRS, token, write_keys

WAIT_S = 60.0


@pytest.fixture
def keys(tmp_path: Path) -> KeyFile:
    write_keys(tmp_path)
    return KeyFile(tmp_path)


@pytest.fixture
def tokens(keys: KeyFile) -> TokenVerifier:
    return TokenVerifier(CLUSTER_ID, keys, TOKEN_ISSUER)


@pytest.mark.parametrize(
    ("shown", "why"),
    [
        (f"Bearer {token(exp=time.time() - 60)}", "has expired: get a new one"),
        (f"Bearer {token(nbf=time.time() + 86_400)}", "is not valid yet"),
        (
            f"Bearer {token(aud='another cluster')}",
            "is for a different audience: its `aud` must include this cluster's id",
        ),
        (f"Bearer {token(aud=None)}", "lacks one of `sub`, `aud` and `exp`"),
        (f"Bearer {token(exp=None)}", "lacks one of `sub`, `aud` and `exp`"),
        (f"Bearer {token(sub='')}", "does not name a caller"),
        (f"Bearer {token(THEIRS)}", "was not signed by a key that this cluster knows"),
        (f"Bearer {token(kid='two')}", "was not signed by a key that this cluster knows"),
        (
            f"Bearer {token('a secret of more than thirty-two bytes')}",
            "was not signed by a key that this cluster knows",
        ),
        ("Bearer half a token", "cannot be read"),
        ("", "this port requires a token"),
        (f"Basic {token()}", "this port requires a token"),
    ],
    ids=lambda value: value if len(value) < 60 else "",
)
def test_invalid_token_is_rejected_as_unauthenticated_with_the_reason(
    tokens: TokenVerifier, shown: str, why: str
) -> None:
    with pytest.raises(CallFailed) as refused:
        tokens.verify(shown)
    assert why in refused.value.fault.message
    assert refused.value.fault.code == grpc.StatusCode.UNAUTHENTICATED.value[0]


def test_token_verification_is_cached_until_the_token_expires(
    tokens: TokenVerifier, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("router.tokens.CACHED_TOKENS_MAX", 3)
    assert tokens.verify(f"Bearer {token()}").name == "pay.example"
    assert tokens.verify(f"bearer {token(kid=None)}").name == "pay.example", "any key will do where none is named"
    for number in range(10):
        tokens.verify(f"Bearer {token(sub=f'{number}')}")
    assert len(tokens._cache) <= 3
    checked: list[str] = []
    check = TokenVerifier._verify
    monkeypatch.setattr(TokenVerifier, "_verify", lambda one, shown: (checked.append(shown), check(one, shown))[1])
    shown = token()
    for _ in range(3):
        tokens.verify(f"Bearer {shown}")
    assert checked == [shown]
    now_s = time.time()
    monkeypatch.setattr(time, "time", lambda: now_s + 4000)
    tokens.verify(f"Bearer {shown}")
    assert checked == [shown, shown]


class Shown:
    """A call by somebody who shows no certificate."""

    def __init__(self, authorization: str) -> None:
        self._metadata = (("authorization", authorization),)

    def auth_context(self) -> dict[str, Any]:
        return {}

    def invocation_metadata(self) -> Any:
        return self._metadata


def test_token_never_grants_cluster_member_privileges(config: ClusterConfig, tokens: TokenVerifier) -> None:
    router = f"spiffe://{CLUSTER_ID}/router/0"
    security = load_security(config, "router/0")
    assert security is not None and security.is_cluster_member([router])
    asker = CallerAuthenticator(security, tokens).authenticate(cast(Any, Shown(f"Bearer {token(sub=router)}")))
    assert (asker.name, asker.is_member) == (router, False)
    with pytest.raises(CallFailed, match="a client certificate is required"):
        CallerAuthenticator(security).authenticate(cast(Any, Shown(f"Bearer {token()}")))


@pytest.mark.parametrize("contents", ['{"keys": []}', '{"keys": [{"kty": "oct", "k": "c2VjcmV0"}]}', None])
def test_removing_the_last_usable_key_refuses_even_a_cached_token(
    tokens: TokenVerifier, keys: KeyFile, tmp_path: Path, contents: str | None
) -> None:
    header, path = f"Bearer {token()}", tmp_path / KEYS_FILE
    tokens.verify(header)
    path.unlink() if contents is None else path.write_text(contents)
    keys.reload()
    with pytest.raises(CallFailed, match="was not signed by a key"):
        tokens.verify(header)
    write_keys(tmp_path)
    keys.reload()
    assert tokens.verify(header).name == "pay.example"


def test_router_starts_with_an_empty_key_set_but_not_with_only_unusable_keys(tmp_path: Path) -> None:
    (tmp_path / KEYS_FILE).write_text('{"keys": []}')
    with pytest.raises(CallFailed, match="was not signed by a key"):
        TokenVerifier(CLUSTER_ID, KeyFile(tmp_path), TOKEN_ISSUER).verify(f"Bearer {token()}")
    write_keys(tmp_path, {"kty": "oct", "k": "c2VjcmV0"})
    with pytest.raises(EngineStopped, match="has no public key"):
        TokenVerifier(CLUSTER_ID, KeyFile(tmp_path), TOKEN_ISSUER)


@pytest.mark.parametrize(
    ("declared_type", "claims", "is_accepted"),
    [
        (None, {}, True),
        ("JWT", {"typ": "Bearer"}, True),
        ("application/AT+JWT", {}, True),
        ("logout+jwt", {}, False),
        ("secevent+jwt", {}, False),
        ("JWT", {"typ": "ID"}, False),
        ("JWT", {"events": {"http://schemas.openid.net/event/backchannel-logout": {}}}, False),
    ],
)
def test_only_access_tokens_are_accepted(
    tokens: TokenVerifier, declared_type: str | None, claims: dict[str, Any], is_accepted: bool
) -> None:
    payload = jwt.decode(token(**claims), options={"verify_signature": False})
    header = f"Bearer {jwt.encode(payload, jwt.Key.load(OURS, 'ES256'), 'ES256', headers={'typ': declared_type})}"
    with nullcontext() if is_accepted else pytest.raises(CallFailed, match="not an access token"):
        assert tokens.verify(header).name == "pay.example"


def test_signing_keys_can_be_rotated_and_invalid_key_files_are_rejected(
    tokens: TokenVerifier, keys: KeyFile, tmp_path: Path
) -> None:
    theirs = json.loads(jwt.algorithms.ECAlgorithm.to_jwk(THEIRS.public_key())) | {"kid": "two"}
    before = f"Bearer {token()}"
    tokens.verify(before)
    write_keys(tmp_path, theirs)
    keys.reload()
    assert tokens.verify(f"Bearer {token(THEIRS, 'two')}").name == "pay.example"
    with pytest.raises(CallFailed, match="was not signed by a key"):
        tokens.verify(before)
    (tmp_path / KEYS_FILE).write_text('{"keys": [')
    with pytest.raises(ValueError, match="not a valid JWKS"):
        keys.reload()
    assert tokens.verify(f"Bearer {token(THEIRS, 'two')}").name == "pay.example", "the old keys go on"
    (tmp_path / KEYS_FILE).write_text("{")
    with pytest.raises(EngineStopped, match="is not a valid JWKS"):
        TokenVerifier(CLUSTER_ID, KeyFile(tmp_path), TOKEN_ISSUER)


def test_token_port_requires_a_tls_cluster(tmp_path: Path) -> None:
    config = two_groups(tmp_path)
    router = msgspec.structs.replace(config.routers[0], tokens=free_address())
    path = write_cluster(msgspec.structs.replace(config, routers=(router,)), tmp_path)
    with pytest.raises(EngineStopped, match="`tokens` requires a secure cluster"):
        parse_config(path.read_bytes(), folder=tmp_path)


@pytest.fixture
def config(tmp_path: Path) -> ClusterConfig:
    plain = two_groups(tmp_path)
    router = msgspec.structs.replace(plain.routers[0], tokens=free_address())
    found = secured(msgspec.structs.replace(plain, routers=(router,)), tmp_path)
    assert isinstance(found.security, SecurityConfig)
    write_keys(Path(found.security.folder))
    return found


@pytest.mark.long
async def test_token_is_accepted_only_on_the_token_port(config: ClusterConfig, tmp_path: Path) -> None:
    shown, file = shop(config), tmp_path / "token"
    file.write_text(token(sub=f"spiffe://{CLUSTER_ID}/router/0"))
    port = str(config.routers[0].tokens)
    async with running(config, shown.credentials) as cluster:
        credentials = token_credentials(file, shown.ca)
        async with AsyncClient(port, credentials=credentials, timeout_s=WAIT_S) as client:
            assert {one.code for one in (await client.ledgers()).values()} == {"EUR", "USD"}
            file.write_text(token(exp=time.time() - 60))
            with pytest.raises(NotAllowed, match="the token has expired"):
                await client.ledgers()
            file.write_text(token())
            await client.ledgers()
        write_cluster(config, tmp_path)
        elsewhere = ("--server", port, "--ca", str(shown.ca))
        for how in (elsewhere, ("--server", port, "--folder", str(tmp_path)), ("--folder", str(tmp_path))):
            asked = ["ledgers", *how, "--token", str(file), "--deadline", str(WAIT_S)]
            told = await asyncio.to_thread(CliRunner().invoke, posting_engine, asked)
            assert (told.exit_code, "EUR" in told.output) == (ExitCode.OK, True), told.output
        mutual = token_credentials(token(), shown.ca)
        async with AsyncClient(cluster.node.address, credentials=mutual, timeout_s=1) as client:
            with pytest.raises(Unavailable):
                await client.ledgers()


@pytest.mark.long
async def test_no_call_is_served_for_a_token_of_another_cluster(config: ClusterConfig) -> None:
    port = str(config.routers[0].tokens)
    async with running(config, shop(config).credentials) as cluster:
        before, refused = await cluster.journal_rows(), set[str]()
        credentials = token_credentials(token(aud="another cluster"), shop(config).ca)
        async with channel_to(port, credentials) as channel:
            for path in await asyncio.to_thread(served_at, port, credentials):
                if path.startswith(FOR_TOOLS) or path.removeprefix("/postingengine.v1.") in NODES_ONLY:
                    continue
                with pytest.raises(grpc.aio.AioRpcError, match="is for a different audience") as error:
                    await channel.unary_unary(path)(b"", timeout=WAIT_S)
                assert error.value.code() is grpc.StatusCode.UNAUTHENTICATED
                refused.add(path)
        assert ROLE_REQUIREMENTS.keys() - refused == {f"/postingengine.v1.{one}" for one in NODES_ONLY}
        assert await cluster.journal_rows() == before


async def test_stream_ends_when_its_token_expires_and_posting_resumes_with_a_new_one(
    config: ClusterConfig, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = ExpiryClock(monkeypatch)
    monkeypatch.setattr("engine.access.callers.STREAM_RECHECK_INTERVAL_S", 0.05)
    ended: list[str] = []
    fail = proven.abort
    monkeypatch.setattr(proven, "abort", lambda call, fault: (ended.append(fault.message), fail(call, fault))[1])
    shown = token_credentials(lambda: token(exp=clock.time() + 3600), shop(config).ca)
    async with running(config, shop(config).credentials) as cluster:
        ended.clear()  # A starting node rejects callers until it has its settings.
        here, there = cluster.accounts(0, 2)
        await cluster.node.make_accounts(here, there)
        async with AsyncClient(str(config.routers[0].tokens), credentials=shown, timeout_s=WAIT_S) as client:
            async with asyncio.timeout(WAIT_S):
                while len(ended) < 2:
                    assert (await client.post(here, there, 1, ledger=1)).posted
                    clock.advance(7200)  # Every token that was issued so far has now expired.
                    await asyncio.sleep(0.01)
    assert set(ended) == {"the token has expired: call again with a new one"}


@pytest.mark.long
def test_rsa_key_without_an_algorithm_verifies_both_rs_and_ps_tokens(tmp_path: Path) -> None:
    key = rsa.generate_private_key(65537, 2048)
    write_keys(tmp_path, json.loads(jwt.algorithms.RSAAlgorithm.to_jwk(key.public_key())) | {"kid": "azure"})
    known = TokenVerifier(CLUSTER_ID, KeyFile(tmp_path), TOKEN_ISSUER)
    claims = {"sub": "pay.example", "iss": TOKEN_ISSUER, "aud": CLUSTER_ID, "exp": time.time() + 3600}
    for algorithm in ("RS256", "PS384"):
        shown = jwt.encode(claims, jwt.Key.load(key, algorithm), algorithm, headers={"kid": "azure"})
        assert known.verify(f"Bearer {shown}").name == "pay.example"
