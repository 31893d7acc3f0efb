"""Issues signed tokens for tests."""

import json
import time
from pathlib import Path
from typing import Any

import jwt
from cryptography.hazmat.primitives.asymmetric import ec

from router.token_keys import KEYS_FILE
from tests.support.clusters.running_node import CLUSTER_ID
from tests.support.security.secure_cluster import TOKEN_ISSUER

OURS, THEIRS = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))


def token(key: Any = OURS, kid: str | None = "one", **claims: Any) -> str:
    """Return a signed token for `pay.example`. `claims` overrides the defaults, and None omits a claim."""
    said = {"sub": "pay.example", "iss": TOKEN_ISSUER, "aud": CLUSTER_ID, "exp": time.time() + 3600} | claims
    headers = {} if kid is None else {"kid": kid}
    algorithm = "HS256" if isinstance(key, str) else "ES256"
    return str(
        jwt.encode(
            {k: v for k, v in said.items() if v is not None}, jwt.Key.load(key, algorithm), algorithm, headers=headers
        )
    )


def write_keys(folder: Path, *keys: dict[str, Any]) -> None:
    folder.mkdir(exist_ok=True)
    own = json.loads(jwt.algorithms.ECAlgorithm.to_jwk(OURS.public_key())) | {"kid": "one"}
    (folder / KEYS_FILE).write_text(json.dumps({"keys": keys or [own]}))
