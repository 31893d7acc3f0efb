"""What the command line shows to a secure cluster: what its options name, else what lies beside cluster.yml."""

import socket
import ssl
from pathlib import Path
from typing import Final

import grpc

from apps.common.cluster_file import FILE_NAME
from engine.config import ClusterConfig, PlainText, SecurityConfig, load_config, split_address
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc.security.certificates import AUTHORITY_FILE, client_name, files_of
from postingengine.certificates import Shown, chosen, token_credentials

OPERATOR: Final = "operator"
"""Whose certificate the commands use."""
PROBE_S_MAX: Final = 2.0


def own_credentials(config: ClusterConfig) -> grpc.ChannelCredentials | None:
    """Return the operator's credentials for a cluster; None for one that is not secure. Raises `EngineStopped`."""
    shown = _own(config)
    return None if shown is None else shown.channel


def _own(config: ClusterConfig) -> Shown | None:
    if not isinstance(config.security, SecurityConfig) or config.security.plain is PlainText.PREFERRED:
        return None
    folder = Path(config.security.folder)
    try:
        return chosen(None, folder / AUTHORITY_FILE, *files_of(folder, client_name(OPERATOR)))
    except ValueError as error:
        words = f"{error}; `posting-engine certs` makes it, or name your own by --ca, --cert and --key"
        raise EngineStopped(ExitCode.USAGE, words) from error


def shown_to(
    server: str | None, folder: Path, ca: Path | None, cert: Path | None, key: Path | None, token: Path | None = None
) -> Shown | None:
    """Return what to show to `server`, or without one to the cluster of a folder; None where it speaks no TLS.

    Raises `EngineStopped`.
    """
    config = _config_asked(server, folder) if ca is None else None
    if not any((token, ca, cert, key)):
        return None if config is None else _own(config)
    ca = ca or _authority_of(config)
    if token is not None:
        if cert is not None or key is not None:
            raise EngineStopped(ExitCode.USAGE, "--token is for those who have no certificate: leave out one of both")
        try:
            return Shown(token_credentials(token, ca))
        except ValueError as error:
            raise EngineStopped(ExitCode.USAGE, str(error)) from error
    try:
        return chosen(None, ca, cert, key)
    except ValueError as error:
        raise EngineStopped(ExitCode.USAGE, str(error)) from error


def _config_asked(server: str | None, folder: Path) -> ClusterConfig | None:
    """Return the file of the cluster that is asked; None if the folder has none, or `server` is another cluster's."""
    path = folder / FILE_NAME
    if not path.exists():
        return None
    config = load_config(path) if server is None else _config_if_any(path)
    return None if config is None or (server is not None and server not in _addresses(config)) else config


def _authority_of(config: ClusterConfig | None) -> Path | None:
    """Return whom a cluster trusts; None if that is not known here: then the system's authorities count."""
    if config is None or not isinstance(config.security, SecurityConfig):
        return None
    authority = Path(config.security.folder) / AUTHORITY_FILE
    return authority if authority.exists() else None


def speaks_tls(address: str) -> bool:
    """Whether a server that did not answer in plain text would by TLS: to tell a caller what is missing."""
    context = ssl.create_default_context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE  # nothing is said there
    try:
        with (
            socket.create_connection(split_address(address), PROBE_S_MAX) as raw,
            context.wrap_socket(raw, do_handshake_on_connect=True),
        ):
            return True
    except (OSError, ValueError):
        return False


def _config_if_any(path: Path) -> ClusterConfig | None:
    """Read the file of a folder that nobody asked for: whatever is wrong with it is no matter then."""
    try:
        return load_config(path)
    except EngineStopped:
        return None


def _addresses(config: ClusterConfig) -> set[str]:
    of_routers = {address for one in config.routers for address in (one.grpc, one.tokens) if address is not None}
    return of_routers | {one.grpc for group in config.groups for one in group.replicas}
