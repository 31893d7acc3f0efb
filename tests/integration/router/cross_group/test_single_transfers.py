"""Tests single cross-group transfers whose steps are lost, repeated or cancelled on the binary transport."""

from contextlib import suppress

import grpc

from engine.core.cross_group.states import Step
from engine.core.outcomes import Outcome
from engine.rpc.faults import CALLER_CANCELLED
from engine.rpc.tcp_transport.frames import STEP
from engine.service.api.step_requests import StepCall
from engine.service.pipeline.kinds import wrap_steps
from tests.support.clusters.running_cluster import GROUPS, running, two_groups, until


def find_link(cluster, group):
    """Return the router's connection to a group's leader, or None while it is being opened."""
    client = cluster.router._directory.client(group)
    return client._links.get_ready_connection(client.leader, STEP)


async def test_money_moves_once_and_leaders_release_their_counts_if_steps_are_cancelled_or_lost(tmp_path, monkeypatch):
    calls, start, step_kinds = [], StepCall.start, [0]

    def wrap_and_record(*arguments):
        write = wrap_steps(*arguments)
        step_kinds[-1] |= write.items.kinds
        return write

    def start_and_disturb(call, deadline_s, reply):
        step_kinds.append(0)
        start(call, deadline_s, reply)
        if step_kinds.pop() & (1 << Step.RESERVE | 1 << Step.DECIDE):
            calls.append(call)
            if len(calls) == 1:
                find_link(cluster, 0).abort()
            elif len(calls) % 4 == 0:
                call.cancel()

    def is_released(replica):
        budget = replica.pipeline.map_budget
        has_bytes = budget._unmeasured_bytes != budget._finished_bytes + budget._saving_bytes
        return not (has_bytes or replica.pipeline._deadlines._watched or replica.pipeline.admitted)

    async with running(two_groups(tmp_path)) as cluster:
        (payer,), (payee,) = (cluster.accounts(group, 1) for group in range(GROUPS))
        await cluster.node.make_accounts(payer, payee)
        await until(lambda: all(find_link(cluster, group) for group in range(GROUPS)), "both leaders are connected")
        transfers = [cluster.pay(payer, payee) for _ in range(4)]
        with monkeypatch.context() as patch:
            patch.setattr("engine.service.api.step_requests.wrap_steps", wrap_and_record)
            patch.setattr(StepCall, "start", start_and_disturb)
            for transfer in transfers * 2:
                with suppress(grpc.aio.AioRpcError):
                    await cluster.post(transfer)
        parts = [part for call in calls for part in call._parts]
        assert any(part.continuation for part in parts) and any(part.response is CALLER_CANCELLED for part in parts)
        assert await cluster.post(*transfers) == [Outcome.POSTED] * len(transfers)
        assert (await cluster.balance(payer), await cluster.balance(payee)) == (-len(transfers), len(transfers))
        await until(lambda: all(is_released(call._replica) for call in calls), "no step is counted as in flight")
