"""A token is accepted only from the configured issuer, because providers sign for all tenants with one key set."""

import json
import time
from pathlib import Path

import jwt
import msgspec
import pytest
from cryptography.hazmat.primitives.asymmetric import ec

from engine.config import ClusterConfig, SecurityConfig, parse_config
from engine.exit_codes import EngineStopped
from engine.rpc.faults import CallFailed
from engine.rpc.tls.certificates import load_security
from postingengine import AsyncClient, NotAllowed, token_credentials
from router.server import Router
from router.token_keys import KEYS_FILE, KeyFile
from router.tokens import TokenVerifier, load_tokens
from tests.support.clusters.running_cluster import running, two_groups
from tests.support.clusters.running_node import CLUSTER_ID, write_cluster
from tests.support.ports import free_address
from tests.support.security.secure_cluster import secured, shop

SIGNING_KEY = ec.generate_private_key(ec.SECP256R1())
OUR_ISSUER = "https://idp.example/our-bank"
OTHER_ISSUER = "https://idp.example/other-tenant"


def signed_token(issuer: object, audience: str = CLUSTER_ID) -> str:
    claims = {"sub": "shop", "aud": audience, "exp": time.time() + 3600} | ({} if issuer is None else {"iss": issuer})
    return jwt.api_jws.encode(json.dumps(claims).encode(), jwt.Key.load(SIGNING_KEY, "ES256"), "ES256")


def write_key_set(folder: Path, **members: str) -> None:
    key = json.loads(jwt.algorithms.ECAlgorithm.to_jwk(SIGNING_KEY.public_key())) | members
    (folder / KEYS_FILE).write_text(json.dumps({"keys": [key]}))


def token_cluster(folder: Path, issuer: str | None) -> ClusterConfig:
    plain = two_groups(folder)
    router = msgspec.structs.replace(plain.routers[0], tokens=free_address())
    config = secured(msgspec.structs.replace(plain, routers=(router,)), folder)
    assert isinstance(config.security, SecurityConfig)
    write_key_set(Path(config.security.folder))
    return msgspec.structs.replace(config, security=msgspec.structs.replace(config.security, token_issuer=issuer))


@pytest.mark.parametrize(
    "issuer", [OTHER_ISSUER, None, "", OUR_ISSUER[:-1], f"{OUR_ISSUER}/", OUR_ISSUER.upper(), [OUR_ISSUER], 7]
)
def test_only_the_exact_configured_issuer_is_accepted(tmp_path: Path, issuer: object) -> None:
    write_key_set(tmp_path, issuer=OTHER_ISSUER)
    tokens = TokenVerifier(CLUSTER_ID, KeyFile(tmp_path), OUR_ISSUER)
    assert tokens.verify(f"Bearer {signed_token(OUR_ISSUER)}").name == "shop"
    with pytest.raises(CallFailed, match="`iss`"):
        tokens.verify(f"Bearer {signed_token(issuer)}")


async def test_router_does_not_serve_a_token_port_without_an_issuer(tmp_path: Path) -> None:
    config = token_cluster(tmp_path, None)
    with pytest.raises(EngineStopped, match="tokens need `token_issuer`"):
        Router(config, config.routers[0])


def test_configured_audience_replaces_the_cluster_id(tmp_path: Path) -> None:
    config = token_cluster(tmp_path, OUR_ISSUER)
    config = msgspec.structs.replace(
        config, security=msgspec.structs.replace(config.security, token_audience="api://ledger")
    )
    tokens = load_tokens(config, load_security(config, "router/0"))
    assert tokens.verify(f"Bearer {signed_token(OUR_ISSUER, 'api://ledger')}").name == "shop"
    with pytest.raises(CallFailed, match="different audience"):
        tokens.verify(f"Bearer {signed_token(OUR_ISSUER)}")


def test_config_with_an_empty_token_issuer_is_rejected(tmp_path: Path) -> None:
    path = write_cluster(token_cluster(tmp_path, OUR_ISSUER), tmp_path)
    with pytest.raises(EngineStopped, match="token_issuer must not be empty"):
        parse_config(path.read_bytes().replace(OUR_ISSUER.encode(), b'""'), folder=tmp_path)


@pytest.mark.long
async def test_router_rejects_a_token_from_the_wrong_issuer(tmp_path: Path) -> None:
    config = token_cluster(tmp_path, OUR_ISSUER)
    assert isinstance(config.security, SecurityConfig)
    address, authority = str(config.routers[0].tokens), Path(config.security.folder) / "ca.pem"
    async with running(config, shop(config).credentials):
        async with AsyncClient(
            address, credentials=token_credentials(signed_token(OUR_ISSUER), ca=authority)
        ) as client:
            assert await client.ledgers()
        credentials = token_credentials(signed_token(OTHER_ISSUER), ca=authority)
        async with AsyncClient(address, credentials=credentials) as client:
            with pytest.raises(NotAllowed, match="`iss`"):
                await client.ledgers()
