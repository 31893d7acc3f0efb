"""Performs operations, records their responses in a history, and checks that each request ends in time."""

import asyncio
import math
from contextlib import aclosing, suppress
from itertools import islice
from typing import Any, Final

from chaos.generator.operations import Chain, Expire, Grow, Lock, Merge, Split, Wait
from engine.core.outcomes import Outcome
from engine.rpc.faults import Fault, Logged
from engine.service.pipeline.cross_group_pause import _ABOUT_TO_MOVE_MESSAGE
from postingengine.v1 import admin_service_pb2 as admin
from router.posting.background_work import STILL_IN_PROGRESS
from router.posting.pipeline import ACCOUNTS_MOVING
from tests.checker.caller import ATTEMPT_S, FINAL_CODES, GIVE_UP_S, Attempt, send, send_until_final
from tests.checker.history import History, Request, Step, items_of
from tests.checker.model import NS
from tests.checker.period_locks import try_to_move_lock
from tests.checker.responses import build_message, describe_attempt, describe_fault
from tests.checker.scenario import Clock, Operation, RouteChains, Until, format_command
from tests.checker.violations import Violation
from tests.equality.cluster import OTHER_ROUTER, ROUTER, Cluster
from tests.equality.play import id_of, skip_periods
from tests.simulation.groups.virtual_time import BEGIN_NS

HEALTHY_S_MAX: Final = 1.5
"""The time within which a healthy cluster must respond. It is too short for the default grace period of recovery."""
FINISH_S_MAX: Final = ATTEMPT_S + 5.0
"""The time within which a request must finish after the faults stop, which allows for one lost attempt."""
CUTOVER_MESSAGES: Final = (STILL_IN_PROGRESS.message, ACCOUNTS_MOVING.message, _ABOUT_TO_MOVE_MESSAGE)


class Recorder:
    """The callers of one run. Its methods raise `Violation`."""

    def __init__(self, cluster: Cluster, history: History) -> None:
        self._cluster, self._loop, self._history = cluster, cluster.loop, history
        self.calm_s = -math.inf
        """The time at which the last interruption ended, or infinity during an interruption."""
        self.has_abandoned_calls = False
        """Whether a caller has given up since the last audit, so that a transaction may wait for recovery."""
        self._outcomes: dict[Chain, list[str]] = {}
        self._may_shed_load = history.scenario.may_shed_load

    def begin(self, operation: Operation) -> Request:
        """Add a request to the history."""
        request = Request(operation, self._loop.time(), steps=list(map(Step, items_of(operation.command))))
        self._history.requests.append(request)
        return request

    async def complete(self, request: Request, may_retry: asyncio.Event | None = None) -> Request:
        """Perform a request's operation, and return the request. Retries wait for `may_retry`."""
        cluster = self._cluster
        match command := request.operation.command:
            case Until(time_s):
                await cluster.wait_until(time_s)
            case Clock(group, ahead_s):
                cluster.nodes[group % len(cluster.nodes)].skew_s = ahead_s
            case Wait(seconds):
                await cluster.wait_until(self._loop.time() + seconds)
            case Expire(periods):
                await skip_periods(cluster, periods)
                request.steps = [Step(command, request.start_s, self._loop.time(), "")]
            case Lock():
                await self._move_lock(request, command)
            case Grow():
                await self._add_group(request)
            case Merge(name):  # A merge may fail for as long as a reservation is open, so it gets one attempt.
                await send(cluster, request.operation.router, admin.MergeAccountRequest(account=id_of(name)), 3.0)
            case RouteChains():
                await self._send(request, admin.RouteChainsRequest(), may_retry)
            case Split(name):
                # While a group is being added, the caller cannot know whether the router already counts it.
                for buckets in sorted({len(cluster.begun), len(cluster.nodes)}):
                    message = admin.SplitAccountRequest(account=id_of(name), buckets=buckets)
                    if not (await self._send(request, message, may_retry)).fault:
                        break
            case _:
                await self._send(request, build_message(command), may_retry)
        request.end_s = self._loop.time()
        return request

    async def _send(self, request: Request, message: Any, may_retry: asyncio.Event | None) -> Attempt:
        operation = request.operation
        routers = (ROUTER, OTHER_ROUTER) if operation.router == ROUTER else (OTHER_ROUTER, ROUTER)
        times_s = operation.timeout_ms / 1000, operation.cancel_ms / 1000
        async with aclosing(send_until_final(self._cluster, routers, message, *times_s)) as attempts:
            async for attempt in attempts:
                self._record(request, attempt)
                self._check_progress(request)
                if operation.is_sent_once:
                    break
                if may_retry is not None and not attempt.is_final:
                    await may_retry.wait()
        return attempt

    def _record(self, request: Request, attempt: Attempt) -> None:
        request.end_s = self._loop.time()
        if not attempt.is_final:
            request.faults.append(attempt.fault)
        results = iter(getattr(attempt.response, "results", ()))
        for step, result in zip(request.steps, describe_attempt(request.operation.command, attempt), strict=True):
            parts = list(islice(results, len(step.chain) or 1))
            if step.chain and parts and all(part.HasField("position") for part in parts):
                self._check_outcomes(step, [Outcome(part.outcome).name for part in parts])
            if booked_ns := max((part.timestamp for part in parts), default=0):
                step.booked_s = (booked_ns - BEGIN_NS) / NS
            is_retryable = isinstance(result, Fault) and result.code not in FINAL_CODES
            if step.start_s is None and not (is_retryable and result.logged is Logged.NO):
                step.start_s = attempt.start_s
            if not is_retryable:
                self.note_response(step, describe_fault(result) if isinstance(result, Fault) else result)

    def _check_outcomes(self, step: Step, outcomes: list[str]) -> None:
        """Check that a repeated chain gets the same outcome for each leg, which its response does not show."""
        if (first_outcomes := self._outcomes.setdefault(step.chain, outcomes)) != outcomes:
            raise Violation("outcome changed", f"`{step}` got {first_outcomes}, and then {outcomes}")

    def note_response(self, step: Step, response: str) -> None:
        """Record a step's first final response, or check that a later response repeats it."""
        if step.response is None:
            step.response, step.end_s = response, self._loop.time()
        elif response != step.response:
            raise Violation("outcome changed", f"`{step}` got {step.response}, and then {response}")

    def _check_progress(self, request: Request) -> None:
        operation, waited_s = request.operation, self._loop.time() - max(request.start_s, self.calm_s)
        is_cut_short = bool(request.faults and (operation.timeout_ms or operation.cancel_ms))
        self.has_abandoned_calls |= is_cut_short
        is_healthy = self.calm_s < 0 and not self._may_shed_load
        if is_healthy and not self.has_abandoned_calls and waited_s > HEALTHY_S_MAX:
            problem = "is late in a healthy cluster"
        elif is_healthy and len(self._list_unexpected_faults(request)) > is_cut_short:
            problem = "needs a retry in a healthy cluster"
        elif waited_s > (GIVE_UP_S if self._may_shed_load else FINISH_S_MAX):
            problem = "is late"
        else:
            return
        details = [f"`{format_command(operation.command)}`", request.describe()]
        raise Violation(f"request {problem}", " ".join(details + [fault.message for fault in request.faults[-1:]]))

    def _list_unexpected_faults(self, request: Request) -> list[Fault]:
        """Return a request's faults, except that a shared batch need not wait for a transfer that meets a cutover.

        The cutover can hold that transfer, reject it, or reject its chain in one group after another has prepared it.
        """
        cutovers = (other for other in self._history.requests if isinstance(other.operation.command, Grow))
        meets_cutover = any(not other.end_s or other.end_s > request.start_s for other in cutovers)
        messages = CUTOVER_MESSAGES if meets_cutover and self._history.scenario.is_shared else ()
        return [fault for fault in request.faults if not fault.message.startswith(messages)]

    async def _move_lock(self, request: Request, lock: Lock) -> None:
        while not await try_to_move_lock(self._cluster, request.operation.router, lock):
            self._check_progress(request)
        request.steps = [Step(lock, request.start_s, self._loop.time(), "")]

    async def _add_group(self, request: Request) -> None:
        group_count = len(self._cluster.begun)
        while self._cluster.new and len(self._cluster.begun) == group_count:
            node = self._cluster.new[0]
            if node.takes:
                node.take = lambda: None  # An earlier attempt has started the cutover.
            node.takes = True  # A restarted process resumes the cutover by itself.
            with suppress(AssertionError):  # An interruption can outlast the wait for the new group's accounts.
                await self._cluster.grow()
            self._check_progress(request)
