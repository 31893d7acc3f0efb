"""Tests that cluster status promptly reports groups that are down, slow or without a leader."""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any

import grpc
import pytest

from engine.core.outcomes import Outcome
from engine.rpc import faults
from engine.rpc.faults import CallFailed, Reason, unreachable_fault
from operations.common.direct_nodes import DirectNodeClient
from postingengine.v1 import admin_service_pb2 as messages
from postingengine.v1.day_report_pb2 import DayLine, GroupDay, ReportDayRequest, ReportDayResponse
from postingengine.v1.entry_sums_pb2 import SumEntriesRequest, SumEntriesResponse
from postingengine.v1.posting_service_pb2 import GetTransfersRequest, GetTransfersResponse, TransferAnswer
from postingengine.v1.transfer_pb2 import ChainState, StoredTransfer, TransferFlag, TransferKind
from postingengine.v1.types_pb2 import Uint128
from router.admin.cluster_status import ClusterStatusReader
from router.admin.replicas import PlacementSummary, ReplicaStatusCache, now_s
from router.admin.settings import ClusterSettingsHandlers
from router.reading.fan_out import CallerContext
from tests.equality.cluster import Layout, config_of
from tests.simulation.groups.wire import failed
from tests.simulation.virtual_loop import virtually

LEADER, FOLLOWER = messages.REPLICA_ROLE_LEADER, messages.REPLICA_ROLE_FOLLOWER
DEADLINE_S = 15.0


class Group:
    """Stands in for a group's client: its replicas are alive or silent, and its leader takes its time."""

    round_time = SimpleNamespace(usual_s=0.0)

    def __init__(self, group: int, roles: str = "l", answer_s: float = 0.01) -> None:
        """roles: one letter for each replica: leader, follower, or silent."""
        self.group, self.roles, self.answer_s = group, roles, answer_s
        self.addresses = tuple(f"{name}{group}:1" for name, _ in zip("abc", roles, strict=False))
        self.asked: list[str] = []
        self.chains: list[messages.OpenChain] = []
        self.outcomes: dict[bytes, int] = {}
        self.linked: set[bytes] = set()

    def build_timeout_fault(self) -> faults.Fault:
        return unreachable_fault(self.group)

    def probe_timeout_s(self, _: str, minimum_s: float) -> float:
        return minimum_s

    async def describe(self, address: str, timeout_s: float) -> messages.DescribeClusterResponse:
        role = self.roles[self.addresses.index(address)]
        if role == "-":
            await asyncio.sleep(timeout_s)
            none = grpc.aio.Metadata()
            raise grpc.aio.AioRpcError(grpc.StatusCode.DEADLINE_EXCEEDED, none, none, "deadline")
        own = messages.ReplicaDescription(address=address, role=LEADER if role == "l" else FOLLOWER)
        return messages.DescribeClusterResponse(groups=[messages.GroupDescription(group=self.group, replicas=[own])])

    async def call(self, method: str, request: bytes, deadline_s: float, metadata: object) -> bytes:
        """As `GroupClient.call`: until its deadline where nobody leads."""
        rpc = method.rpartition("/")[2]
        self.asked.append(rpc)
        left_s = deadline_s - asyncio.get_running_loop().time()
        if self.answer_s > left_s or "l" not in self.roles:
            await asyncio.sleep(left_s)
            raise CallFailed(faults.outcome_unknown("no answer"))
        await asyncio.sleep(self.answer_s)
        return self._answers()[rpc](request)

    def _answers(self) -> dict[str, Callable[[bytes], bytes]]:
        return {
            "Audit": lambda _: messages.AuditResponse(groups=[messages.GroupAudit(balanced=True)]).SerializeToString(),
            "ReportDay": lambda _: ReportDayResponse(groups=[GroupDay(group=self.group)]).SerializeToString(),
            "ListOpen": lambda _: messages.ListOpenResponse(chains=self.chains).SerializeToString(),
            "GetTransfers": self._transfers,
            "SumEntries": lambda _: SumEntriesResponse().SerializeToString(),
            "CloseDay": lambda _: b"",
        }

    def _transfers(self, request: bytes) -> bytes:
        answers = []
        for one in GetTransfersRequest.FromString(request).ids:
            stored = StoredTransfer(outcome=self.outcomes.get(one, 0), moved=Uint128(low=18))  # type: ignore[arg-type]
            stored.transfer.flags.extend([TransferFlag.TRANSFER_FLAG_LINKED] * (one in self.linked))
            known = one in self.outcomes
            answers.append(TransferAnswer(stored=stored) if known else TransferAnswer(fault=None))
        return GetTransfersResponse(transfers=answers).SerializeToString()


def surveyed[T](
    ask: Callable[[ClusterStatusReader, CallerContext], Coroutine[Any, Any, T]], *groups: Group
) -> tuple[T, float]:
    """Ask in virtual time: the answer, and how long it took, seconds."""

    async def work() -> tuple[T, float]:
        survey = ClusterStatusReader({one.group: one for one in groups}, ReplicaStatusCache())  # type: ignore[misc]
        answer = await ask(survey, CallerContext(DEADLINE_S))
        return answer, asyncio.get_running_loop().time()

    return virtually(work())


def chain(name: bytes, decider: int, *legs: messages.OpenLeg) -> messages.OpenChain:
    return messages.OpenChain(id=name, decider=decider, legs=legs or [messages.OpenLeg(id=name)])


def audit(
    *, partial: bool = True
) -> Callable[[ClusterStatusReader, CallerContext], Coroutine[Any, Any, messages.AuditResponse]]:
    return lambda survey, caller: survey.audit(messages.AuditRequest(return_partial_success=partial), caller)


def test_partial_audit_returns_live_groups_promptly_and_names_unreachable_ones() -> None:
    answer, took_s = surveyed(audit(), Group(0), Group(1, "-"), Group(2, "---"))
    assert [one.balanced for one in answer.groups] == [True, False, False]
    assert [one.group for one in answer.unreachable] == [1, 2]
    assert [one.HasField("fault") for one in answer.groups] == [False, True, True]
    assert took_s == pytest.approx(1.1)


def test_audit_without_partial_success_waits_until_the_deadline() -> None:
    answer, took_s = surveyed(audit(partial=False), Group(0), Group(1, "-"))
    assert (took_s, answer.groups[1].HasField("fault")) == (DEADLINE_S, True)


def test_audit_waits_for_a_slow_group_that_has_a_leader() -> None:
    answer, _ = surveyed(audit(), Group(0, "fl-", answer_s=9.0))
    assert [one.balanced for one in answer.groups] == [True]
    assert not answer.unreachable


class SlowLeader(Group):
    """Its leader is slow to describe itself, too; the others are quick."""

    async def describe(self, address: str, timeout_s: float) -> messages.DescribeClusterResponse:
        if address == self.addresses[0]:
            if timeout_s < 1.4:
                return await Group(self.group, "-").describe(address, timeout_s)
            await asyncio.sleep(1.4)
        return await super().describe(address, timeout_s)


def test_day_report_timeout_on_a_busy_leader_advises_a_longer_deadline() -> None:
    with pytest.raises(CallFailed, match="allow a longer deadline"):
        surveyed(lambda survey, caller: survey.report_day(ReportDayRequest(), caller), SlowLeader(0, "l", 60.0))


def test_slow_leader_with_fast_followers_is_not_treated_as_missing() -> None:
    told, _ = surveyed(lambda survey, caller: survey.report_day(ReportDayRequest(), caller), SlowLeader(0, "lff", 6.0))
    assert len(told.groups) == 1


def test_settings_change_waits_for_a_slow_leader_if_its_group_is_the_only_one() -> None:
    async def ask(survey: ClusterStatusReader, caller: CallerContext) -> messages.CloseDayResponse:
        config: Any = SimpleNamespace(groups=())
        settings = ClusterSettingsHandlers(survey, config, lambda: PlacementSummary(1, frozenset({0})))
        return await settings.send_to_one_group(
            "CloseDay", messages.CloseDayResponse, messages.CloseDayRequest(), caller
        )

    assert surveyed(ask, SlowLeader(0, "l", 1.4))[0] == messages.CloseDayResponse()


def test_audit_reports_a_group_with_a_slow_leader_as_unreachable_before_the_caller_deadline() -> None:
    answer, took_s = surveyed(audit(), Group(0), Group(1, "lff", answer_s=99.0))
    assert [one.group for one in answer.unreachable] == [1]
    assert "did not respond in time: allow a longer deadline" in answer.groups[1].fault.message
    assert took_s < DEADLINE_S


def test_day_report_error_names_the_unresponsive_group_instead_of_the_group_that_it_blocks() -> None:
    class Waits(Group):
        async def call(self, method: str, request: bytes, deadline_s: float, metadata: object) -> bytes:
            raise CallFailed(faults.deadline_passed("group 2 has not said how it ended")._replace(group=2))

    async def ask(survey: ClusterStatusReader, caller: CallerContext) -> str:
        with pytest.raises(CallFailed) as failed:
            await survey.report_day(ReportDayRequest(), caller)
        return failed.value.fault.message

    assert "group 2 does not answer" in surveyed(ask, Waits(0), Group(1), Group(2, "-"))[0]
    assert surveyed(ask, Waits(0), Group(1))[0] == "group 2 has not said how it ended"


def test_day_report_without_a_router_merges_a_new_groups_totals_into_its_source_group(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    class WithLine(Group):
        async def call(self, *_: object) -> bytes:
            day = GroupDay(group=self.group, lines=[DayLine(ledger=1, debits=Uint128(low=5))])
            return ReportDayResponse(groups=[day]).SerializeToString()

        async def close(self) -> None:
            """Nothing is open."""

    monkeypatch.setattr(DirectNodeClient, "_build_group_client", lambda _, section: WithLine(section.group))
    with DirectNodeClient(config_of(Layout(1, grows=(0,))), DEADLINE_S) as nodes:
        told = nodes.call("ReportDay", ReportDayRequest())
    assert [[line.debits.low for line in day.lines] for day in told.groups] == [[10], []]


def test_unresponsive_group_is_diagnosed_even_with_a_very_short_deadline() -> None:
    async def ask(survey: ClusterStatusReader, _: CallerContext) -> messages.AuditResponse:
        return await survey.audit(messages.AuditRequest(return_partial_success=True), CallerContext(0.05))

    (missing,) = surveyed(ask, Group(1, "-"))[0].unreachable
    assert "does not answer" in missing.fault.message


def test_audit_waits_for_a_leader_election() -> None:
    async def ask(survey: ClusterStatusReader, caller: CallerContext) -> messages.AuditResponse:
        asyncio.get_running_loop().call_later(2.0, setattr, group, "roles", "-lf")
        return await survey.audit(messages.AuditRequest(return_partial_success=True), caller)

    class Elects(Group):
        async def call(self, method: str, request: bytes, deadline_s: float, metadata: object) -> bytes:
            while "l" not in self.roles:
                await asyncio.sleep(0.1)
            return await super().call(method, request, deadline_s, metadata)

    group = Elects(0, "-ff")
    answer, _ = surveyed(ask, group)
    assert answer.groups[0].balanced


@pytest.mark.parametrize(("deadline_s", "is_told"), [(DEADLINE_S, False), (60.0, True)])
def test_day_report_waits_for_a_restarting_group_only_if_the_deadline_is_long(deadline_s: float, is_told: bool) -> None:
    class Restarts(Group):
        async def describe(self, address: str, timeout_s: float) -> messages.DescribeClusterResponse:
            if now_s() < 10:
                raise failed(grpc.StatusCode.UNAVAILABLE, "connection refused")
            return await super().describe(address, timeout_s)

    async def ask(survey: ClusterStatusReader, _: CallerContext) -> ReportDayResponse:
        return await survey.report_day(ReportDayRequest(), CallerContext(deadline_s))

    with nullcontext() if is_told else pytest.raises(CallFailed, match="start the replicas that are down"):
        surveyed(ask, Restarts(0, answer_s=11.0))


def test_group_without_a_quorum_is_reported_without_waiting_for_an_election() -> None:
    answer, took_s = surveyed(audit(), Group(0, "-f-"))
    assert "only 1 of its 3 replicas can be reached, and 2 are needed" in answer.unreachable[0].fault.message
    assert took_s == pytest.approx(1.1)


def test_next_request_does_not_wait_again_for_a_known_unresponsive_group() -> None:
    async def ask(survey: ClusterStatusReader, caller: CallerContext) -> list[int]:
        described = await survey.describe(messages.DescribeClusterRequest(), caller)
        listed = await survey.list_open(messages.ListOpenRequest(groups=[1], return_partial_success=True), caller)
        return [one.group for answer in (described, listed) for one in answer.unreachable]

    missing, took_s = surveyed(ask, Group(0), Group(1, "-"))
    assert missing == [1, 1]
    assert took_s == pytest.approx(1.1)


def test_listing_skips_an_unreachable_group_only_with_partial_success() -> None:
    async def pages(survey: ClusterStatusReader, caller: CallerContext) -> list[tuple[int, int]]:
        found, token = [], ""
        while True:
            request = messages.ListOpenRequest(page_token=token, return_partial_success=True)
            page = await survey.list_open(request, caller)
            found.append((len(page.chains), len(page.unreachable)))
            if not (token := page.next_page_token):
                return found

    living = Group(1)
    living.chains = [chain(b"c", 1)]
    assert surveyed(pages, Group(0, "-"), living)[0] == [(0, 1), (1, 0)]

    async def whole(survey: ClusterStatusReader, caller: CallerContext) -> str:
        with pytest.raises(CallFailed) as failed:
            await survey.list_open(messages.ListOpenRequest(), caller)
        return failed.value.fault.reason

    assert surveyed(whole, Group(0, "-"), living)[0] == Reason.GROUP_UNREACHABLE


def test_open_transaction_is_listed_with_its_coordinator_decision() -> None:
    here, decider, dead = Group(0), Group(1), Group(2, "-")
    here.chains = [chain(one, 1) for one in (b"p", b"r", b"s", b"n")]
    here.chains.append(chain(b"d", 2))
    refused = Outcome.INSUFFICIENT_FUNDS
    decider.outcomes = {b"p": Outcome.POSTED, b"r": refused, b"s": Outcome.SECURED}

    async def ask(survey: ClusterStatusReader, caller: CallerContext) -> list[ChainState.ValueType]:
        page = await survey.list_open(messages.ListOpenRequest(groups=[0], return_partial_success=True), caller)
        return [one.state for one in page.chains]

    states = surveyed(ask, here, decider, dead)[0]
    assert states == [
        ChainState.CHAIN_STATE_POSTED,
        ChainState.CHAIN_STATE_REFUSED,
        ChainState.CHAIN_STATE_OPEN,
        ChainState.CHAIN_STATE_OPEN,
        ChainState.CHAIN_STATE_UNSPECIFIED,
    ]


def test_in_flight_full_capture_is_listed_with_the_amount_that_the_coordinator_decided() -> None:
    here, decider = Group(0), Group(1)
    everything = Uint128(low=(1 << 64) - 1, high=(1 << 64) - 1)

    def commit(name: bytes, amount: Uint128) -> messages.OpenLeg:
        return messages.OpenLeg(id=name, kind=TransferKind.TRANSFER_KIND_COMMIT, amount=amount)

    here.chains = [
        chain(b"c", 1, commit(b"c", Uint128(low=5)), commit(b"d", everything)),
        chain(b"w", 1, commit(b"w", everything)),
    ]
    decider.outcomes = {b"c": Outcome.POSTED, b"d": Outcome.POSTED}
    decider.linked = {b"c"}

    async def ask(survey: ClusterStatusReader, caller: CallerContext) -> list[Uint128]:
        page = await survey.list_open(messages.ListOpenRequest(groups=[0], return_partial_success=True), caller)
        return [leg.amount for one in page.chains for leg in one.legs]

    assert surveyed(ask, here, decider)[0] == [Uint128(low=5), Uint128(low=18), everything]


def test_describe_fails_if_no_replica_has_ever_responded() -> None:
    async def ask(survey: ClusterStatusReader, caller: CallerContext) -> messages.DescribeClusterResponse:
        return await survey.describe(messages.DescribeClusterRequest(return_partial_success=True), caller)

    with pytest.raises(CallFailed, match="no replica of any group"):
        surveyed(ask, Group(0, "-"), Group(1, "---"))


class Adding(Group):
    """The group half of whose accounts go to another one while it sums up."""

    def __init__(self, other: Group, *, is_late: bool) -> None:
        super().__init__(0)
        self.other, self.epoch, self.is_late, self.leader = other, 1, is_late, self.addresses[0]

    async def describe(self, address: str, timeout_s: float) -> messages.DescribeClusterResponse:
        said = await super().describe(address, timeout_s)
        said.placement_epoch = self.epoch
        said.groups[0].slots.add(last=4095)
        if self.epoch > 1:
            said.groups.add(group=1).slots.add(last=4095)
        return said

    async def call(self, method: str, request: bytes, deadline_s: float, metadata: Any) -> bytes:
        if not self.is_late and self.epoch == 1:
            self.epoch = 2
            raise CallFailed(faults.stale_placement("by an old placement"))
        if self.epoch == 1:  # the sums are of all accounts, and the router hears of the other group before it has them
            self.epoch = 2
            await self.other.learn()
        return SumEntriesResponse().SerializeToString()


def summed(is_late: bool) -> tuple[str, str]:
    """Sum up from the first page on: its token, or why there is none, and that of the next one."""

    async def work() -> tuple[str, str]:
        replicas, other = ReplicaStatusCache(), Group(1)
        adding = Adding(other, is_late=is_late)
        survey, caller = ClusterStatusReader({0: adding, 1: other}, replicas), CallerContext(DEADLINE_S)  # type: ignore[dict-item]
        other.learn = lambda: replicas.fetch_description(adding, "a0:1", 1.0)  # type: ignore[attr-defined, arg-type]
        other._answers = lambda: {"SumEntries": lambda _: b""}  # type: ignore[method-assign]
        await other.learn()  # type: ignore[attr-defined]
        try:
            first = (await survey.sum_entries(SumEntriesRequest(), caller)).next_page_token
        except CallFailed as failed:
            return failed.fault.reason, ""
        return first, (await survey.sum_entries(SumEntriesRequest(page_token=first), caller)).next_page_token

    return virtually(work())


def test_entry_sums_include_a_group_added_mid_request_exactly_once() -> None:
    assert summed(is_late=False) == ("2:1/", "")
    assert summed(is_late=True) == ("2:1/", "")


def test_page_token_from_before_resharding_is_rejected_as_invalid() -> None:
    """Else callers would ask for it again and again."""
    with pytest.raises(CallFailed, match="begin again") as refused:
        surveyed(lambda survey, caller: survey.sum_entries(SumEntriesRequest(page_token="7:0/"), caller), Group(0))
    assert refused.value.fault.reason == Reason.PAGE_TOKEN_INVALID


def test_open_transaction_listing_ignores_a_duplicate_group_in_the_request() -> None:
    request = messages.ListOpenRequest(groups=[0, 0])
    answer, _ = surveyed(lambda survey, caller: survey.list_open(request, caller), Group(0))
    assert not answer.next_page_token
