"""Fixtures and calls for tests of a cluster that uses TLS."""

import socket
import ssl

from engine.config import ClusterConfig, metrics_address, split_address
from engine.rpc.tcp_transport.frames import encode_greeting

WAIT_S = 10.0
FIND_IDS = "/engine.peer.v1.PeerService/FindIds"
HTTP2 = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\x00\x00\x00\x04\x00\x00\x00\x00\x00"
SCRAPE = b"GET /metrics HTTP/1.1\r\n\r\n"


def heard(address: str, says: bytes, tls: ssl.SSLContext | None) -> bytes:
    """Send bytes to a port and return the start of its response, or nothing if it rejects the connection."""
    host, port = split_address(address)
    try:
        with socket.create_connection((host, port), WAIT_S) as raw:
            if tls is None:
                raw.sendall(says)
                return raw.recv(100)
            tls.set_alpn_protocols(["h2"])
            with tls.wrap_socket(raw, server_hostname=host) as connection:
                connection.sendall(says)
                return connection.recv(100)
    except ssl.SSLError, ConnectionError:
        return b""


def ports_of(config: ClusterConfig) -> dict[str, tuple[str, bytes, str]]:
    """Return (address, request bytes, accepted certificate name) for each port of the first node and router."""
    node, router = config.groups[0].replicas[0], config.routers[0]
    scraped = [address for one in (node, router) if (address := metrics_address(one)) is not None]
    return {
        "node": (node.grpc, HTTP2, "client/shop"),
        "router": (router.grpc, HTTP2, "client/shop"),
        "link": (str(node.link), encode_greeting(config.cluster_id, 0), "router/0"),
        "router's link": (str(router.link), b"", "client/shop"),
        "node's metrics": (scraped[0], SCRAPE, "client/shop"),
        "router's metrics": (scraped[1], SCRAPE, "client/shop"),
    }
