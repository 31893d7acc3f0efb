"""Runs a cluster's servers as Kubernetes runs pods: each keeps its name, but gets a new address at every start.

A stopped server's name does not resolve, and its old address drops all packets. Use this module only in a `Sandbox`,
because it changes the network and `/etc/resolv.conf`.
"""

import ipaddress
import socket
import socketserver
import threading
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import dns.flags
import dns.message
import dns.rcode
import dns.rdatatype
import dns.rrset
import grpc
import msgspec
from grpc_health.v1 import health_pb2, health_pb2_grpc

from tests.install.platforms.tools import run, wait_until
from tests.support.ports import LOOPBACK
from tests.support.processes.cluster import Cluster

NETWORK: Final = ipaddress.IPv4Network("192.0.2.0/24")
DNS_PORT: Final = 53
PROBE_S_MAX: Final = 5


class NameServer(socketserver.UDPServer):
    """Serves the IPv4 addresses in `ips` by host name, and forbids caching them."""

    def __init__(self) -> None:
        super().__init__((LOOPBACK, DNS_PORT), socketserver.BaseRequestHandler)
        self.ips: dict[str, str] = {}
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def finish_request(self, request: tuple[bytes, socket.socket], client_address: tuple[str, int]) -> None:
        query = dns.message.from_wire(request[0])
        response, question = dns.message.make_response(query, recursion_available=True), query.question[0]
        response.flags |= dns.flags.AA
        ip = self.ips.get(question.name.to_text(omit_final_dot=True).lower())
        if ip is None:
            response.set_rcode(dns.rcode.NXDOMAIN)
        elif question.rdtype == dns.rdatatype.A:
            response.answer.append(dns.rrset.from_text(question.name, 0, "IN", "A", ip))
        self.socket.sendto(response.to_wire(), client_address)


class PodCluster(Cluster):
    """Two groups of three replicas and two routers, whose cluster.yml has only host names."""

    def __init__(self, folder: Path) -> None:
        resolver_config = folder / "resolv.conf"
        resolver_config.write_text(f"nameserver {LOOPBACK}\n")
        run("mount", "--bind", resolver_config, "/etc/resolv.conf")
        # Packets for an address that no server has leave through this interface, and its other end is never read.
        run("ip", "link", "add", "void", "arp", "off", "up", "type", "veth", "peer", "name", "void-end")
        run("ip", "link", "set", "void-end", "up")
        run("ip", "route", "add", str(NETWORK), "dev", "void")
        self._name_server, self._unused_ips = NameServer(), map(str, NETWORK.hosts())
        super().__init__(folder / "cluster", groups=2, routers=2, unique_ids=True)
        replicas = [replica for group in self.config["groups"] for replica in group["replicas"]]
        for name, entry in zip([*self.nodes, *self.routers], [*replicas, *self.config["routers"]], strict=True):
            entry.update({key: value.replace(LOOPBACK, format_host(name)) for key, value in entry.items()})
        self.config["insecure"] = True
        self.path.write_bytes(msgspec.yaml.encode(self.config))

    def start(self, *names: str, environment: Mapping[str, str] | None = None) -> None:
        """Give each server a new address and start it. Return after all of them pass their manifest's probe."""
        for name in names:
            ip = next(self._unused_ips)
            run("ip", "address", "add", f"{ip}/32", "dev", "lo")
            self._name_server.ips[format_host(name)] = ip
        super().start(*names, environment=environment)
        for name in names:
            wait_until(lambda name=name: self._is_ready(name), f"{name} is ready")

    def evict(self, name: str) -> None:
        """Stop a server with SIGTERM, and then remove its name and its address."""
        assert self.stop(name) == [0], self.outputs()
        run("ip", "address", "delete", f"{self._name_server.ips.pop(format_host(name))}/32", "dev", "lo")

    def _is_ready(self, name: str) -> bool:
        assert self.running[name].poll() is None, self.outputs()
        address = self.address_of(name).replace(format_host(name), self._name_server.ips[format_host(name)])
        request = health_pb2.HealthCheckRequest(service="" if name in self.routers else "caught-up")
        options = [("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1)]
        with grpc.insecure_channel(address, options) as channel:
            try:
                response = health_pb2_grpc.HealthStub(channel).Check(request, PROBE_S_MAX)
            except grpc.RpcError:
                return False
        return response.status == response.SERVING


def format_host(name: str) -> str:
    return f"pod-{name}.cluster.test"
