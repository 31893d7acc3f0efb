"""Finds the settings of cluster.yml that would let strangers in, so that a router or replica refuses to start.

These checks are not part of `load_config`, because `upgrade --check` and `certs` must read a file in order to help
the operator correct it.
"""

from collections.abc import Iterator
from typing import Final

from engine.config import (
    DESPITE_ROLES,
    ClusterConfig,
    SecurityConfig,
    is_loopback,
    list_listening_addresses,
    requires_tls,
    split_address,
)
from engine.core.roles import Policy
from engine.exit_codes import EngineStopped, ExitCode

PUBLISHED_CLUSTER_IDS: Final = frozenset({"6f1d3c0a5b7e4e0c9a2f8d4b1c6e7f90", "1a9709c0c0de4c1a8d3e5b7f2a6c4e10"})
"""The ids that this repository has published, in its development clusters and examples."""

TOKEN_ISSUER_MISSING: Final = (
    "tokens need `token_issuer` in the `security` section of cluster.yml, because identity providers sign the tokens "
    "of all their tenants with the same keys: set it to the `iss` claim of your tokens"
)


def find_start_problems(config: ClusterConfig) -> Iterator[str]:
    """Yield each reason why no router or replica may start with this file."""
    if isinstance(config.security, SecurityConfig):
        if config.security.token_issuer is None and any(router.tokens for router in config.routers):
            yield TOKEN_ISSUER_MISSING
    elif not config.insecure and (address := find_network_address(config)):
        yield (
            f"{address} is not a loopback address, and without TLS anyone who reaches it could read and post "
            "everything: turn on TLS (see `posting-engine certs --help`), or add the line `insecure: true` to "
            "cluster.yml if the network admits only trusted callers"
        )


def find_network_address(config: ClusterConfig) -> str | None:
    """Return the first address of a router or replica that other machines may reach, or None if there is none."""
    addresses = list_listening_addresses(config)
    return next((address for address in addresses if not is_loopback(split_address(address)[0])), None)


def find_policy_problem(config: ClusterConfig, policy: Policy) -> str | None:
    """Return why a replica whose log has `policy` must not serve with this file, or None if it may."""
    if policy is not Policy.ENFORCED or requires_tls(config) or config.insecure == DESPITE_ROLES:
        return None
    remedy = "remove `plain` from" if isinstance(config.security, SecurityConfig) else "restore"
    return (
        "this cluster enforces roles, but cluster.yml admits callers without TLS, who would bypass the roles: "
        f"{remedy} the file's `security` section. For an isolated copy of the cluster, add the line "
        f"`insecure: {DESPITE_ROLES}` instead"
    )


def require_safe_config(config: ClusterConfig) -> None:
    """Raise `EngineStopped` (CONFIG_INVALID) if no router or replica may start with this file."""
    if problem := next(find_start_problems(config), None):
        raise EngineStopped(ExitCode.CONFIG_INVALID, problem)


def require_own_cluster_id(config: ClusterConfig) -> None:
    """Raise `EngineStopped` (CONFIG_INVALID) if a secure cluster is about to begin with a published id."""
    if isinstance(config.security, SecurityConfig) and config.cluster_id in PUBLISHED_CLUSTER_IDS:
        message = (
            f"a secure cluster cannot begin with the cluster_id {config.cluster_id} of an example, because it would "
            "accept the tokens of other clusters with that id: copy cluster_id and hash_seed from a file that "
            "`posting-engine init` has written, empty the data folders, and run `posting-engine certs --renew`"
        )
        raise EngineStopped(ExitCode.CONFIG_INVALID, message)
