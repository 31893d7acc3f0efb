"""Selects the credentials for a secure cluster, from command options or from the files next to cluster.yml."""

import socket
import ssl
from pathlib import Path
from typing import Final

import grpc

from engine.config import OPERATOR as OPERATOR  # noqa: PLC0414 - commands take the name from this module
from engine.config import ClusterConfig, PlainTextMode, SecurityConfig, load_config, split_address
from engine.exit_codes import EngineStopped, ExitCode
from engine.host.paths import exists
from engine.rpc.tls.certificates import AUTHORITY_FILE, certificate_paths, client_name
from operations.common.cluster_file import FILE_NAME
from postingengine.certificates import Shown, chosen, token_credentials

TLS_PROBE_TIMEOUT_S: Final = 2.0


def load_operator_credentials(config: ClusterConfig) -> grpc.ChannelCredentials | None:
    """Return the operator's gRPC credentials, or None if the cluster is not secure. Raises `EngineStopped`."""
    identity = _load_operator_identity(config)
    return None if identity is None else identity.channel


def _load_operator_identity(config: ClusterConfig) -> Shown | None:
    if not isinstance(config.security, SecurityConfig) or config.security.plain is PlainTextMode.PREFERRED:
        return None
    folder = Path(config.security.folder)
    try:
        return chosen(None, folder / AUTHORITY_FILE, *certificate_paths(folder, client_name(OPERATOR)))
    except ValueError as error:
        message = (
            f"{error}; create the certificates with `posting-engine certs`, or pass your own with --ca, --cert and "
            "--key"
        )
        raise EngineStopped(ExitCode.USAGE, message) from error


def select_credentials(
    server: str | None,
    folder: Path,
    ca: Path | None,
    cert: Path | None,
    key: Path | None,
    token: Path | None = None,
    config: ClusterConfig | None = None,
) -> Shown | None:
    """Return the credentials for `server`, or for the cluster in `folder` if `server` is None.

    `config` is the folder's cluster.yml, if it is already loaded. Returns None if the connection does not use TLS.
    Raises `EngineStopped`.
    """
    if config is None and ca is None:
        config = _load_target_config(server, folder)
    if not any((token, ca, cert, key)):
        return None if config is None else _load_operator_identity(config)
    ca = ca or _find_ca_file(config)
    if token is not None and (cert is not None or key is not None):
        raise EngineStopped(
            ExitCode.USAGE, "--token cannot be combined with --cert or --key: pass either a token or a certificate"
        )
    try:
        return chosen(None, ca, cert, key) if token is None else Shown(token_credentials(token, ca))
    except ValueError as error:
        raise EngineStopped(ExitCode.USAGE, str(error)) from error


def _load_target_config(server: str | None, folder: Path) -> ClusterConfig | None:
    """Return the folder's cluster.yml, or None if there is none or `server` belongs to another cluster."""
    path = folder / FILE_NAME
    if not exists(path):
        return None
    if server is None:
        return load_config(path)
    try:
        config = load_config(path)
    except EngineStopped:  # The user has not named this file, so it may be invalid.
        return None
    return config if server in _addresses(config) else None


def _find_ca_file(config: ClusterConfig | None) -> Path | None:
    """Return the path of the cluster's CA certificate, or None if the system's trusted CAs must be used instead."""
    if config is None or not isinstance(config.security, SecurityConfig):
        return None
    authority = Path(config.security.folder) / AUTHORITY_FILE
    return authority if exists(authority) else None


def speaks_tls(address: str) -> bool:
    """Return whether a server accepts a TLS handshake. Used to explain why a plaintext connection failed."""
    context = ssl.create_default_context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE  # Safe, because the probe sends no data.
    try:
        with (
            socket.create_connection(split_address(address), TLS_PROBE_TIMEOUT_S) as tcp_socket,
            context.wrap_socket(tcp_socket, do_handshake_on_connect=True),
        ):
            return True
    except OSError, ValueError:
        return False


def _addresses(config: ClusterConfig) -> set[str]:
    router_addresses = {
        address for router in config.routers for address in (router.grpc, router.tokens) if address is not None
    }
    return router_addresses | {replica.grpc for group in config.groups for replica in group.replicas}
