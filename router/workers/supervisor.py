"""The supervisor of a router with several processes. It forks the children, restarts them and passes on signals.

The supervisor never starts gRPC or a lasting thread, because a fork copies only the calling thread. Forking lets the
workers share the memory of the loaded code, and makes a restarted worker run the same version as the others even if a
new version has been installed meanwhile.
"""

import asyncio
import contextlib
import logging
import multiprocessing
import os
import select
import signal
import socket
import time
from collections.abc import Callable, Coroutine
from functools import partial
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Final

import msgspec

from engine.config import ClusterConfig, SecurityConfig, load_config, metrics_address, split_address
from engine.exit_codes import EngineStopped, ExitCode
from engine.failpoints import FAILPOINT_VARIABLE
from engine.host.parent_exit import signal_on_parent_exit
from engine.host.process_title import add_role_to_title
from engine.pacing.backoff import RestartPolicy
from engine.process.logs import add_log_fields
from engine.process.new_groups import RELOAD_SIGNAL, only_adds_groups
from engine.process.process import freeze_live_objects, run_process
from engine.rpc.sockets import reserve_port
from engine.rpc.tls.certificates import unprotected_port_warnings
from router.hot_restart import ACCEPT_GRACE_S, SHARE_PORTS_SIGNAL, Predecessor, list_addresses
from router.server import EXIT_MARGIN_S
from router.workers.children import TAKE_OVER_SIGNAL, RouterSetup, check_certificate, run_metrics_process, run_worker
from router.workers.metrics import MetricsChannel
from router.workers.shared_state import SharedState

LOG: Final = logging.getLogger(__name__)

CHECK_INTERVAL_S: Final = 0.5
STARTUP_POLL_S: Final = 0.02
MISSED_HEARTBEATS_MAX: Final = 60
"""A child is killed after this many checks without a heartbeat, because a stuck worker is still given connections.

The supervisor counts checks instead of time, so that it kills nothing after the whole machine was suspended.
"""
_STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)
_FORWARDED_SIGNALS: Final = (RELOAD_SIGNAL, SHARE_PORTS_SIGNAL)
_SIGNALS: Final = (*_STOP_SIGNALS, *_FORWARDED_SIGNALS, signal.SIGCHLD)

ChildMain = Callable[[RouterSetup], Coroutine[object, object, None]]


class _Child:
    """One supervised role, such as worker 2, and the process that currently fills it."""

    def __init__(self, number: int, name: str, main: ChildMain) -> None:
        self.number, self.name, self.main = number, name, main
        self.process: BaseProcess | None = None
        self.started_s = self.restart_at_s = 0.0
        self.restart_policy = RestartPolicy()
        self.heartbeat = self.missed_heartbeats = 0

    def send_signal(self, number: signal.Signals) -> None:
        """Send a signal to the process, if it is running."""
        if self.process is not None and self.process.pid is not None and self.process.exitcode is None:
            os.kill(self.process.pid, number)


class WorkerSupervisor:
    """Runs one router as `processes` workers. Use it on the main thread of a process that has not started gRPC."""

    def __init__(self, config: ClusterConfig, number: int, file: Path, processes: int) -> None:
        """Prepare to run the router with index `number` of `config`, which was read from `file`."""
        self._shared, channels = SharedState(processes), [MetricsChannel() for _ in range(processes)]
        self._setup = RouterSetup(config, number, file, self._shared, channels, joins=False)
        self._children = [
            _Child(index, f"worker {index}", partial(run_worker, number=index)) for index in range(processes)
        ]
        if metrics_address(self._setup.section) is not None:
            self._children.append(_Child(processes, "metrics", run_metrics_process))
        self._exit_s_max = config.limits.drain_ms_max / 1000 + EXIT_MARGIN_S
        self._reserved_ports: list[socket.socket] = []
        self._signal_reader, self._signal_writer = socket.socketpair()
        self._is_stopping, self._next_check_s = False, 0.0

    def run(self, after: int | None = None) -> None:
        """Run the router until SIGTERM or SIGINT. Raises `EngineStopped` if it cannot start or does not stop cleanly.

        `after` is the process id of a running router to replace.
        """
        self._signal_writer.setblocking(False)
        signal.set_wakeup_fd(self._signal_writer.fileno(), warn_on_full_buffer=False)
        self._catch_signals(*_STOP_SIGNALS, RELOAD_SIGNAL, signal.SIGCHLD)
        for warning in unprotected_port_warnings(self._setup.config):
            LOG.warning("%s", warning)
        predecessor = None if after is None else Predecessor(after)
        try:
            self._start(predecessor)
            while not self._is_stopping:
                self._restart_dead_children()
                self._kill_stuck_children()
                restart_times_s = [child.restart_at_s for child in self._children if child.process is None]
                self._handle_signals(min([self._next_check_s, *restart_times_s]) - time.monotonic())
        finally:
            failed_names = self._stop_children()
        if failed_names:
            raise EngineStopped(ExitCode.FAILED, f"{', '.join(failed_names)} did not stop cleanly: see the log above")

    def _start(self, predecessor: Predecessor | None) -> None:
        """Start all children, wait until they listen, and then stop the router that this router replaces."""
        section = self._setup.section
        if predecessor is not None:
            self._require_certificate()  # Check the certificate before the old router may be stopped.
            joins = asyncio.run(predecessor.request_port_sharing(section, self._exit_s_max))
            self._setup = self._setup._replace(joins=joins)
        for address in list_addresses(section):
            self._reserved_ports += asyncio.run(reserve_port(*split_address(address), joins=self._setup.joins))
        freeze_live_objects()
        for child in self._children:
            self._fork(child)
        self._wait_until_listening()
        if self._is_stopping:
            return
        self._setup = self._setup._replace(joins=True)
        os.environ.pop(FAILPOINT_VARIABLE, None)  # A restarted worker must not crash at the same point again.
        self._catch_signals(SHARE_PORTS_SIGNAL)
        LOG.info("router serves at %s with %d processes", section.grpc, self._shared.count)
        if predecessor is not None:
            self._signal_children(TAKE_OVER_SIGNAL)
            time.sleep(ACCEPT_GRACE_S)
            predecessor.stop()

    def _require_certificate(self) -> None:
        """Load the certificate in a child process, because loading it starts gRPC's threads."""
        if isinstance(self._setup.config.security, SecurityConfig):
            process = self._fork(check := _Child(self._shared.count, "certificate check", check_certificate))
            process.join(self._exit_s_max)
            if process.exitcode != ExitCode.OK:
                check.send_signal(signal.SIGKILL)
                raise _startup_error(check.name, process.exitcode)

    def _wait_until_listening(self) -> None:
        while not self._is_stopping and not all(self._shared.is_listening[child.number] for child in self._children):
            for child in self._children:
                if child.process is not None and child.process.exitcode is not None:
                    raise _startup_error(child.name, child.process.exitcode)
            self._kill_stuck_children()
            self._handle_signals(STARTUP_POLL_S)

    def _catch_signals(self, *numbers: signal.Signals) -> None:
        """Make these signals arrive as bytes on the signal socket."""
        for number in numbers:
            signal.signal(number, lambda *_: None)

    def _handle_signals(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` for signals, and act on them."""
        if not select.select([self._signal_reader], [], [], max(timeout_s, 0.0))[0]:
            return
        for number in map(signal.Signals, self._signal_reader.recv(256)):
            self._is_stopping |= number in _STOP_SIGNALS
            if number == RELOAD_SIGNAL:
                self._adopt_new_groups()
            if number in _FORWARDED_SIGNALS:
                self._signal_children(number)

    def _adopt_new_groups(self) -> None:
        """Remember the groups that were added to cluster.yml, so that a restarted worker knows them from its start."""
        with contextlib.suppress(EngineStopped):  # Each worker logs the problem.
            config = load_config(self._setup.file)
            if only_adds_groups(msgspec.structs.replace(self._setup.config, begun=config.begun), config):
                self._setup = self._setup._replace(config=config)

    def _signal_children(self, number: signal.Signals) -> None:
        for child in self._children:
            child.send_signal(number)

    def _restart_dead_children(self) -> None:
        for child in self._children:
            if child.process is not None and child.process.exitcode is not None:
                self._schedule_restart(child, _describe_exit(child.process.exitcode))
            if child.process is None and time.monotonic() >= child.restart_at_s:
                try:
                    self._fork(child)
                except OSError as error:
                    self._schedule_restart(child, f"could not be started ({error.strerror})")
                    continue
                if child.number < self._shared.count:
                    self._shared.restarts[child.number] += 1

    def _schedule_restart(self, child: _Child, reason: str) -> None:
        now_s = time.monotonic()
        pause_s = child.restart_policy.choose_pause_s(now_s - child.started_s)
        child.process, child.restart_at_s = None, now_s + pause_s
        self._shared.is_listening[child.number] = 0
        LOG.warning("%s %s, and is restarted in %.1f s", child.name, reason, pause_s)

    def _kill_stuck_children(self) -> None:
        if time.monotonic() < self._next_check_s:
            return
        self._next_check_s = time.monotonic() + CHECK_INTERVAL_S
        for child in self._children:
            heartbeat = self._shared.heartbeats[child.number]
            is_silent = child.process is not None and heartbeat == child.heartbeat
            child.heartbeat, child.missed_heartbeats = heartbeat, child.missed_heartbeats + 1 if is_silent else 0
            if child.missed_heartbeats == MISSED_HEARTBEATS_MAX:
                stuck_s = MISSED_HEARTBEATS_MAX * CHECK_INTERVAL_S
                LOG.error("%s has been unresponsive for %.0f s, so it is killed", child.name, stuck_s)
                child.send_signal(signal.SIGKILL)

    def _stop_children(self) -> list[str]:
        """Let the children drain, kill those that take too long, and return the names of those that failed."""
        for reserved_port in self._reserved_ports:  # The next router may start while these workers drain.
            reserved_port.close()
        running = [(child, child.process) for child in self._children if child.process and child.process.is_alive()]
        self._signal_children(signal.SIGTERM)
        self._signal_children(signal.SIGCONT)  # A suspended process handles SIGTERM only after it resumes.
        deadline_s = time.monotonic() + self._exit_s_max
        for child, process in running:
            process.join(max(deadline_s - time.monotonic(), 0.0))
            if process.exitcode is None:
                LOG.error("%s did not stop within %.0f s, so it is killed", child.name, self._exit_s_max)
                process.kill()
                process.join()
        # A child that was still starting has no SIGTERM handler and no work to finish.
        return [child.name for child, process in running if process.exitcode not in (ExitCode.OK, -signal.SIGTERM)]

    def _fork(self, child: _Child) -> BaseProcess:
        """Start the child's process. Raises OSError."""
        process = multiprocessing.get_context("fork").Process(target=self._run_child, args=(child, os.getpid()))
        child.started_s, child.missed_heartbeats = time.monotonic(), 0
        # Until the child has reset its handlers, a signal to the child would be written to the supervisor's socket.
        signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
        try:
            process.start()
        finally:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, _SIGNALS)
        child.process = process
        return process

    def _run_child(self, child: _Child, supervisor_pid: int) -> None:
        # Killing the supervisor must have the same effect as killing a router of one process.
        signal_on_parent_exit(supervisor_pid, signal.SIGKILL)
        signal.set_wakeup_fd(-1)
        for number in _SIGNALS:
            signal.signal(number, signal.SIG_IGN if number in (*_FORWARDED_SIGNALS, signal.SIGINT) else signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, _SIGNALS)
        for inherited_socket in (self._signal_reader, self._signal_writer, *self._reserved_ports):
            inherited_socket.close()
        add_role_to_title(child.name)
        add_log_fields(worker=child.number if child.number < self._shared.count else child.name)
        run_process(child.main(self._setup))


def _describe_exit(status: int) -> str:
    return f"was killed by signal {-status}" if status < 0 else f"exited with code {status}"


def _startup_error(name: str, status: int | None) -> EngineStopped:
    """Return the error for a child that failed to start. It keeps the child's exit code, on which restarts depend."""
    code = next((code for code in ExitCode if code == status and code != ExitCode.OK), ExitCode.FAILED)
    reason = "did not finish" if status is None else _describe_exit(status)
    return EngineStopped(code, f"the router cannot start, because its {name} process {reason}: see the log above")
