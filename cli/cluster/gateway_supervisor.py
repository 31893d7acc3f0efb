"""Supervises an HTTP gateway together with a local cluster, for `up --http`."""

import asyncio
import json
import os
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from cli.cluster.children import SupervisedProcess
from cli.cluster.supervisor import POLL_INTERVAL_S, Supervisor
from engine.config import ClusterConfig, list_listening_addresses, split_address
from engine.exit_codes import EngineStopped, ExitCode
from engine.process.new_groups import only_adds_groups
from engine.rpc.tls.certificates import CONSOLE, certificate_paths
from operations.common.cluster_file import LOOPBACK
from operations.local_cluster.hosts import Host
from operations.local_cluster.kernels import Announce
from operations.local_cluster.security import find_routers
from operations.local_cluster.up_state import READY_S_MAX

GATEWAY_STOP_S_MAX: Final = 20.0
"""Time that the gateway gets to stop. It exceeds the default deadline of a request."""
_LISTEN_STATE: Final = "0A"


def may_be_listening(pid: int) -> bool:
    """Return whether a process has a listening IPv4 socket. Without `/proc`, the result is always True."""
    try:
        rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
    except OSError:
        return True
    listeners = {f"socket:[{row[9]}]" for row in rows if row[3] == _LISTEN_STATE}
    try:
        return any(str(file.readlink()) in listeners for file in Path(f"/proc/{pid}/fd").iterdir())
    except OSError as error:  # The process has exited or closed a file, or the system hides its files.
        return isinstance(error, PermissionError)


class GatewaySupervisor(Supervisor):
    """A supervisor that also runs a gateway on loopback. The gateway is ready last and stops first."""

    def __init__(
        self,
        config: ClusterConfig,
        config_path: Path,
        logs: Path,
        announce: Announce,
        hosts: Mapping[str, Host],
        port: int,
    ) -> None:
        """Prepare the cluster and a gateway on `port`. Raises `EngineStopped` if the gateway could not serve."""
        super().__init__(config, config_path, logs, announce, hosts)
        self._gateway_address = f"{LOOPBACK}:{port}"
        self._require_own_port(config)
        self._gateway = self._build_gateway(config)

    @property
    def gateway_url(self) -> str:
        """The URL at which the gateway serves."""
        return f"{'https' if '--tls-cert' in self._gateway.command else 'http'}://{self._gateway_address}"

    def start(self) -> None:
        """Start every process without waiting for it to serve."""
        super().start()
        self._gateway.start(self._report_gateway_crash, self._publish_state)

    async def wait_until_ready(self) -> bool:
        """Wait until the cluster serves and the gateway listens. Return False if a stop was requested first."""
        return await super().wait_until_ready() and await self._wait_for_gateway()

    async def stop(self) -> bool:
        """Stop the gateway and then the cluster. Return whether all processes exited cleanly."""
        if self._reloading is not None:  # Otherwise the reload could start a new gateway.
            self._reloading.cancel()
            await asyncio.wait({self._reloading})
        return all([await self._gateway.stop(GATEWAY_STOP_S_MAX), await super().stop()])

    def format_ready_file(self) -> str:
        """Return the JSON for `up --ready-file`, with the gateway's address and process id."""
        gateway = {
            "address": self._gateway_address,
            "url": self.gateway_url,
            "pid": self._gateway.pid,
            "restarts": self._gateway.restarts,
        }
        return json.dumps(json.loads(super().format_ready_file()) | {"gateway": gateway}, indent=2)

    async def _validate_new_config(self, config: ClusterConfig) -> None:
        find_routers(config)
        self._require_own_port(config)
        await super()._validate_new_config(config)

    def _require_own_port(self, config: ClusterConfig) -> None:
        """Raise `EngineStopped` if cluster.yml uses the gateway's address, which may still be free at this point."""
        if self._gateway_address in list_listening_addresses(config):
            message = f"cluster.yml gives {self._gateway_address} to a router or replica: pass another port to --http"
            raise EngineStopped(ExitCode.ADDRESS_IN_USE, message)

    async def _apply_config(self, config: ClusterConfig) -> SupervisedProcess | None:
        """Apply a configuration, and then restart the gateway with the new routers and the installed version."""
        keeps_gateway = only_adds_groups(self.config, config)
        failed_child = await super()._apply_config(config)
        if failed_child is None and not keeps_gateway:
            await self._gateway.stop(GATEWAY_STOP_S_MAX)
            self._gateway = self._build_gateway(config)
            self._gateway.start(self._report_gateway_crash, self._publish_state)
            await self._wait_for_gateway()
        return failed_child

    def _build_gateway(self, config: ClusterConfig) -> SupervisedProcess:
        routers, ca = find_routers(config)
        command = [sys.executable, "-m", "cli", "gateway", "--server", ",".join(routers)]
        command += ["--listen", self._gateway_address, "--parent", str(os.getpid())]
        if ca is None:
            command = ["env", "-u", "POSTING_ENGINE_CA", *command]  # That variable would be meant for another cluster.
        else:
            # The console's certificate names the loopback addresses. The gateway shows it only to its own callers.
            cert, key = certificate_paths(ca.parent, CONSOLE)
            command += ["--ca", str(ca), "--tls-cert", str(cert), "--tls-key", str(key)]
        log = self._logs / "gateway.log"
        return SupervisedProcess("gateway", command, group=None, address=self._gateway_address, log=log)

    async def _wait_for_gateway(self) -> bool:
        """Wait until the gateway listens. Return False if a stop was requested first. Raises `EngineStopped`."""
        deadline_s = time.monotonic() + READY_S_MAX
        while not self._stop_requested.is_set():
            if await self._is_gateway_listening():
                return True
            if self._gateway.gave_up is not None or time.monotonic() > deadline_s:
                message = f"the gateway is not serving requests: see {self._gateway.log}"
                raise EngineStopped(self._gateway.gave_up or ExitCode.UNREACHABLE, message)
            await asyncio.sleep(POLL_INTERVAL_S)
        return False

    async def _is_gateway_listening(self) -> bool:
        """Return whether the port accepts connections, and belongs to this gateway instead of another cluster's."""
        if self._gateway.pid is None or not may_be_listening(self._gateway.pid):
            return False
        try:
            _, connection = await asyncio.open_connection(*split_address(self._gateway_address))
        except OSError:
            return False
        connection.close()
        return True

    def _report_gateway_crash(self, gateway: SupervisedProcess, status: int) -> None:
        self._publish_state()
        cause = (
            f"was killed by signal {-status}" if status < 0 else f"ended with {status}: {gateway.read_last_log_line()}"
        )
        next_step = "it is started again" if gateway.gave_up is None else "it stays down until `up --reload`"
        self._announce(f"the gateway {cause}; {next_step}")
