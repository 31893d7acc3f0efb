"""Turns on TLS for a new cluster, and finds the routers that its gateway must use."""

from pathlib import Path
from typing import Final

from engine.config import ClusterConfig, PlainTextMode, SecurityConfig, load_config, parse_config, resolve_config_folder
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc.tls.certificates import AUTHORITY_FILE
from operations.common.cluster_file import append_security_section
from operations.common.credentials import OPERATOR
from operations.local_cluster.up_state import write_atomically

VALIDITY_DAYS_DEFAULT: Final = 365


def secure_cluster(path: Path) -> ClusterConfig:
    """Add a `security` section to cluster.yml if it has none, create missing certificates and return the configuration.

    Raises `EngineStopped`.
    """
    # Imported late so that users who create certificates elsewhere do not need the cryptography library.
    from operations.local_cluster.certificates import build_client_specs, build_process_specs, issue_certificates

    config = load_config(path)
    if not isinstance(config.security, SecurityConfig):
        text = append_security_section(path.read_text())
        config = parse_config(text.encode(), folder=resolve_config_folder(path), name=str(path))
        write_atomically(path, text)
    if isinstance(config.security, SecurityConfig):
        specs = [*build_process_specs(config), *build_client_specs([OPERATOR])]
        issue_certificates(Path(config.security.folder), config.cluster_id, specs, VALIDITY_DAYS_DEFAULT)
    return config


def find_routers(config: ClusterConfig) -> tuple[tuple[str, ...], Path | None]:
    """Return the addresses that a gateway must use, and the CA certificate if the cluster is secure.

    Raises `EngineStopped` if a secure cluster accepts no tokens.
    """
    if not isinstance(config.security, SecurityConfig) or config.security.plain is PlainTextMode.PREFERRED:
        return tuple(server.grpc for server in config.routers or config.groups[0].replicas), None
    addresses = tuple(router.tokens for router in config.routers if router.tokens)
    if not addresses:
        message = "the gateway of a secure cluster passes on each caller's token, but no router accepts tokens"
        remedy = "give a router `tokens: host:port` in cluster.yml, and add token-keys.json (see docs/security.md)"
        raise EngineStopped(ExitCode.CONFIG_INVALID, f"{message}: {remedy}")
    return addresses, Path(config.security.folder) / AUTHORITY_FILE
