"""Plays a history against a cluster and records the response to each line as a short text."""

import asyncio
import math
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextvars import ContextVar
from typing import Any

import grpc

from chaos.generator.operations import Expire, parse_metadata
from chaos.generator.transfers import EXPIRY_PERIOD_S
from engine.core.accounts.velocity_limits import NO_LIMIT
from engine.core.formats.records import AccountFlag
from engine.core.outcomes import Outcome, took_effect
from engine.rpc.faults import Fault, fault_from_rpc_error, fault_from_status
from engine.rpc.wire.accounts import LIMIT_FIELDS
from postingengine import Flag
from postingengine.common import wire
from postingengine.common.amounts import uint128
from postingengine.v1 import (
    account_pb2,
    admin_service_pb2,
    day_report_pb2,
    entry_sums_pb2,
    finding_pb2,
    history_pb2,
    posting_service_pb2,
    statement_pb2,
    transfer_pb2,
    types_pb2,
)
from tests.equality.acts import (
    LIMITS,
    Accounts,
    Act,
    Away,
    Back,
    Balance,
    Batch,
    Chain,
    Close,
    Day,
    Grow,
    History,
    Legs,
    Line,
    List,
    Mark,
    Open,
    Opening,
    Read,
    Slow,
    Split,
    Statement,
    Sums,
    Transfer,
    Update,
    Wait,
)
from tests.equality.cluster import OTHER_ROUTER, ROUTER, Cluster, Layout, cluster
from tests.equality.names import id_of, name_of
from tests.simulation.groups.virtual_time import BEGIN_NS

DAY_NS = 86_400 * 10**9
CALL_S = 10.0
SPLIT_ACCOUNT = "SplitAccount"
ASKED: ContextVar[str] = ContextVar("asked", default=ROUTER)
"""The router that the current caller uses. Concurrent callers use both routers if the other router splits."""
LATE_S = 0.3
CLOSES_S = 41.0
"""The virtual time, in seconds, just after the first business day ends."""
SILENT = "a group is silent"
"""The response text for a fault that names an unresponsive group."""
DATE, ENDS = "2023-11-14", 22 * 60 + 14
"""The first business day, and the minute of the day at which it ends."""
MOVES = (
    history_pb2.TRANSFER_STEP_JUDGED,
    history_pb2.TRANSFER_STEP_DECIDED,
    history_pb2.TRANSFER_STEP_COMMITTED,
    history_pb2.TRANSFER_STEP_HELD,
    history_pb2.TRANSFER_STEP_EXPIRED,
)
"""The steps of a transfer's history that report its effect. Each layout has at least one of them."""
LATE = " (late)"
"""The suffix for responses that took longer than `LATE_S`."""
LIMITED = LIMITS["debits"] | LIMITS["credits"]
BASES = {"booked": types_pb2.BASIS_BOOKED, "value": types_pb2.BASIS_VALUE}


def play(lines: Sequence[Line], layout: Layout, seed: int = 1) -> list[str]:
    """Return the response to each line, with the accounts placed according to `layout`."""
    with cluster(seed, layout) as one:
        answers = one.loop.run_until_complete(Player(one).play(lines))
        one.judge_again()
        return answers


class Player:
    """Acts as the callers of one history."""

    def __init__(self, one: Cluster) -> None:
        """Create a player that has sent no requests yet."""
        self.cluster = one
        self._clock_s = 0.0
        """The virtual time at which the last wait ends.

        It is the same in every layout, regardless of response times.
        """
        self._moments: dict[str, int] = {}
        """Timestamps in UTC nanoseconds, by mark name or transfer id."""
        self._asked: dict[str, transfer_pb2.Transfer] = {}
        """The first transfer that was submitted under each id."""
        self._patience_s = CALL_S
        """The callers' request timeout."""
        self._split_by_now = set[str]()
        self._excused_s = 0.0
        """The time of earlier pages and of cluster changes between pages, which does not count as response time."""

    async def play(self, lines: Sequence[Line]) -> list[str]:
        """Start the cluster and play the lines in order, running concurrent lines together."""
        await self.cluster.start()
        return await self.play_on(lines)

    async def play_on(self, lines: Sequence[Line]) -> list[str]:
        """Play the lines on a cluster that is already running."""
        self._clock_s = self.cluster.loop.time()
        answers: list[str] = []
        two = any(isinstance(line.act, Split) and line.act.by == "other" for line in lines)
        for together in parted(lines):
            routers = (OTHER_ROUTER if two and line.beside else ROUTER for line in together)
            asked = zip(together, routers, strict=True)
            answers += await asyncio.gather(*(self._timed(line.act, router) for line, router in asked))
        return answers

    async def _timed(self, act: Act, router: str) -> str:
        ASKED.set(router)
        loop = self.cluster.loop
        if isinstance(act, Wait):
            self._clock_s += act.seconds
            await self.cluster.wait_until(self._clock_s)
            return ""
        if isinstance(act, Close):
            self._clock_s = max(self._clock_s, CLOSES_S)
            await self.cluster.wait_until(self._clock_s)
        began_s = loop.time() - self._excused_s
        try:
            answer = await self._answer(act)
        except grpc.aio.AioRpcError as error:
            fault = fault_from_rpc_error(error)
            answer = f"no answer: {self._why(fault) if fault else error.code().name}"
        began_s += self._excused_s
        if isinstance(act, Grow | Close | Expire) or self.cluster.wire.late:
            began_s = loop.time()
        raised, self.cluster.raised = self.cluster.raised, []
        answer += "".join(f" (raised {type(one).__name__}: {one})" for one in raised)
        return answer + (LATE if loop.time() > began_s + LATE_S and not isinstance(act, Day | Open) else "")

    def _why(self, fault: Fault) -> str:
        is_away = fault.group is not None and self.cluster.lateness(fault.group) == math.inf
        return SILENT if is_away else str(fault.reason)

    async def _answer(self, act: Act) -> str:
        asked: dict[type[Act], Callable[[Any], Awaitable[str]]] = {
            Opening: self._open,
            Batch: self._post,
            Update: self._update,
            Mark: self._mark,
            Expire: self._expire,
            Read: self._read,
            Statement: self._statement,
            Balance: self._balance,
            Transfer: self._transfer,
            Split: self._split,
            Grow: self._grow,
            List: self._list,
            Open: self._open_holds,
            Accounts: self._accounts,
            Legs: self._legs,
            History: self._history,
            Close: self._close,
            Sums: self._sums,
            Day: self._day,
            Slow: self._late,
            Away: self._late,
            Back: self._late,
        }
        return await asked[type(act)](act)

    async def _mark(self, act: Mark) -> str:
        self._moments[act.name] = self.cluster.now_ns()
        return ""

    async def _expire(self, act: Expire) -> str:
        await skip_periods(self.cluster, act.periods)
        self._clock_s = self.cluster.loop.time()
        return ""

    async def _call(self, rpc: str, request: Any) -> Any:
        answer = getattr(posting_service_pb2, type(request).__name__.replace("Request", "Response"))
        return await self.cluster.call(rpc, request, answer, self._patience_s, ASKED.get())

    async def _pages(self, act: Any, rpc: str, request: Any, kind: Any) -> AsyncIterator[Any]:
        """Yield each page of a read, and apply the action's `then` change after the first page."""
        request.page_size, then, ask = act.page, act.then, self.cluster.call
        while True:
            began_s = self.cluster.loop.time()
            page = await ask(rpc, request, kind, self._patience_s, ASKED.get())
            if page.next_page_token and (page_s := self.cluster.loop.time() - began_s) <= LATE_S:
                self._excused_s += page_s  # `LATE_S` limits each response, however many pages a list has.
            yield page
            request.page_token = page.next_page_token
            if then:
                await self._change(then)
            if not page.next_page_token:
                return
            then = ""

    async def _change(self, then: str) -> None:
        """Add a group or split an account, unless that change was already made."""
        began_s = self.cluster.loop.time()
        if then == "grow":
            await self.cluster.grow()
        elif then not in self._split_by_now:
            self._split_by_now.add(then)
            if "closed" not in await self._read(Read(then)):
                await self._split(Split(then))
        self._excused_s += self.cluster.loop.time() - began_s

    async def _late(self, act: Slow | Away | Back) -> str:
        """Make a group slow, unresponsive or healthy again, if the cluster has several groups."""
        by_s = float(act.by) if isinstance(act, Slow) else math.inf if isinstance(act, Away) else 0.0
        if len(self.cluster.begun) > 1:
            self.cluster.be_late(act.of, by_s)
        self._patience_s = CALL_S if by_s == math.inf else CALL_S + 3 * by_s
        return ""

    async def _close(self, _: Close) -> str:
        calendar = admin_service_pb2.BusinessCalendar(time_zone="UTC", ends=ENDS)
        changed = admin_service_pb2.ChangeCalendarRequest(calendar=calendar)
        await self.cluster.call("ChangeCalendar", changed, admin_service_pb2.ChangeCalendarResponse, CALL_S)
        request = admin_service_pb2.CloseDayRequest(date=DATE)
        answer = await self.cluster.call("CloseDay", request, admin_service_pb2.CloseDayResponse, CALL_S)
        return f"closed {len(answer.days.closed)}" + ", not everywhere" * bool(answer.days.unreachable)

    async def _post(self, act: Batch) -> str:
        rows = [row for chain in act.chains for row in transfers_of(chain)]
        self._asked = {**{name_of(row.id): row for row in reversed(rows)}, **self._asked}
        request = posting_service_pb2.PostTransfersRequest(transfers=rows, strict_order=act.strict)
        answer = await self._call(wire.POST_TRANSFERS, request)
        descriptions = []
        for row, one in zip(rows, answer.results, strict=True):
            descriptions.append(
                outcome_of(one) + (" replayed" if one.replayed else "") + (" in flight" if one.in_flight else "")
            )
            name = name_of(row.id)
            if one.timestamp and self._moments.setdefault(name, one.timestamp) != one.timestamp and one.replayed:
                descriptions[-1] += " at another time"
        return ", ".join(descriptions)

    async def _open(self, act: Opening) -> str:
        request = posting_service_pb2.CreateAccountsRequest(accounts=[build_account(act)])
        return outcome_of((await self._call(wire.CREATE_ACCOUNTS, request)).results[0])

    async def _update(self, act: Update) -> str:
        request = posting_service_pb2.UpdateAccountsRequest(updates=[build_update(act)])
        return outcome_of((await self._call(wire.UPDATE_ACCOUNTS, request)).results[0])

    async def _split(self, act: Split) -> str:
        groups = len(self.cluster.nodes) - len(self.cluster.new)
        if groups > 1:
            request = admin_service_pb2.SplitAccountRequest(account=id_of(act.name), buckets=groups)
            router = OTHER_ROUTER if act.by == "other" else ROUTER
            await self.cluster.call(
                SPLIT_ACCOUNT, request, admin_service_pb2.SplitAccountResponse, self._patience_s, router
            )
        return ""

    async def _grow(self, _: Grow) -> str:
        await self.cluster.grow()
        return ""

    async def _read(self, act: Read) -> str:
        request = posting_service_pb2.GetAccountsRequest(ids=[id_of(act.name)])
        answer = (await self._call(wire.GET_ACCOUNTS, request)).accounts[0]
        return self._fault(answer) or account_answer(answer)

    def _fault(self, answer: Any) -> str:
        """Return the text of an item's fault, or an empty string if the item has no fault."""
        if answer.WhichOneof("answer") != "fault":
            return ""
        fault = fault_from_status(answer.fault)
        return f"no answer: {self._why(fault) if fault else answer.fault.code}"

    async def _statement(self, act: Statement) -> str:
        request = posting_service_pb2.ListEntriesRequest(account=id_of(act.name), basis=BASES[act.by])
        pages = self._pages(act, wire.LIST_ENTRIES, request, posting_service_pb2.ListEntriesResponse)
        return ", ".join([self._entry(one) async for page in pages for one in page.entries]) or "nothing"

    async def _list(self, act: List) -> str:
        request = build_search(act)
        request.from_time = self._moment(act.since) if act.since else 0
        pages = self._pages(act, wire.LIST_TRANSFERS, request, finding_pb2.ListTransfersResponse)
        found = [one async for page in pages for one in page.transfers]
        descriptions = [f"{name_of(one.transfer.id)} {self._stored(one, is_listed=True)}" for one in found]
        return "; ".join(descriptions) or "nothing"

    async def _open_holds(self, act: Open) -> str:
        has_final_steps = any(router.posting and router.posting.background.rows for router in self.cluster.routers)
        if has_final_steps and not self.cluster.wire.late:  # A posted transfer is open until its final step arrives.
            await asyncio.sleep(LATE_S)
        pages = self._pages(act, "ListOpen", admin_service_pb2.ListOpenRequest(), admin_service_pb2.ListOpenResponse)
        found = [page async for page in pages]
        descriptions = [f"{name_of(one.id)} {number(one.remaining)}" for page in found for one in page.reservations]
        descriptions += [f"chain {name_of(one.id)}" for page in found for one in page.chains]
        return ", ".join(sorted(set(descriptions))) or "nothing"  # each group involved lists the reservation

    async def _accounts(self, act: Accounts) -> str:
        request = finding_pb2.ListAccountsRequest(metadata=parse_metadata(act.meta))
        pages = self._pages(act, wire.LIST_ACCOUNTS, request, finding_pb2.ListAccountsResponse)
        found = [one async for page in pages for one in page.accounts]
        descriptions = sorted(f"{name_of(one.state.account.id)} {account_answer(one)}" for one in found)
        return next(filter(None, map(self._fault, found)), "; ".join(descriptions))

    async def _legs(self, act: Legs) -> str:
        request, kind = posting_service_pb2.GetChainRequest(id=id_of(act.id)), posting_service_pb2.GetChainResponse
        response = await self.cluster.call(wire.GET_CHAIN, request, kind, self._patience_s, ASKED.get())
        return "; ".join(f"{name_of(leg.transfer.id)} {self._stored(leg)}" for leg in response.legs)

    async def _history(self, act: History) -> str:
        request = history_pb2.GetTransferHistoryRequest(id=id_of(act.id))
        kind = history_pb2.GetTransferHistoryResponse
        answer = await self.cluster.call(wire.GET_TRANSFER_HISTORY, request, kind, self._patience_s, ASKED.get())
        if any(self.cluster.lateness(group) == math.inf for group in answer.missing):
            return f"no answer: {SILENT}"
        parts = [self._stored(answer.transfer)]
        parts += ["waits"] * bool(answer.waits_for) + ["in part"] * bool(answer.missing)
        events = [one for one in answer.events if one.step in MOVES and took_effect(one.outcome)]
        moved = {(name_of(one.transfer_id), number(one.amount)) for one in events}
        return "; ".join(parts + [f"{name} {amount}" for name, amount in sorted(moved)])

    async def _sums(self, act: Sums) -> str:
        request = entry_sums_pb2.SumEntriesRequest(date=DATE, ledger=1, code=code_of(act.of), first_date="2023-10-01")
        sums = Counter[str]()
        while True:
            page = await self.cluster.call(
                "SumEntries", request, entry_sums_pb2.SumEntriesResponse, self._patience_s, ASKED.get()
            )
            for one in page.dated:
                sums[one.date] += signed(one.sum)
            request.page_token = page.next_page_token
            if not page.next_page_token:
                return ", ".join(f"{date} {whole}" for date, whole in sorted(sums.items()) if whole)

    async def _day(self, _: Day) -> str:
        answer = await self.cluster.call(
            "ReportDay",
            day_report_pb2.ReportDayRequest(date=DATE),
            day_report_pb2.ReportDayResponse,
            self._patience_s,
            ASKED.get(),
        )
        sums: dict[tuple[int, int], list[int]] = {}
        for one in (line for group in answer.groups for line in group.lines if not line.in_transit):
            own = signed(one.opening), number(one.debits), number(one.credits), signed(one.closing), signed(one.later)
            before = sums.get((one.ledger, one.code), [0] * len(own))
            sums[one.ledger, one.code] = [sum(pair) for pair in zip(before, own, strict=True)]
        parts = [f"{ledger}/{code} {' '.join(map(str, own))}" for (ledger, code), own in sorted(sums.items())]
        held = Counter[int]()
        for age in (age for group in answer.groups for age in group.open_reservations):
            held[age.days] += age.count
        # Refusals are not counted, because a leg with a reused id gets a row only if it crosses groups.
        counts = [one.count for group in answer.groups for one in group.counts if took_effect(one.outcome)]
        parts += [f"{sum(counts)} took effect"] if counts else []
        return ", ".join(parts + [f"held {count} since {days}" for days, count in sorted(held.items())])

    def _entry(self, entry: statement_pb2.Entry) -> str:
        sign = "-" if entry.side == statement_pb2.ENTRY_SIDE_DEBIT else "+"
        name = name_of(entry.transfer_id)
        description = (
            f"{name} {sign}{number(entry.amount)} {name_of(entry.counter_account)} = {signed(entry.running_balance)}"
        )
        if entry.timestamp != self._moments.get(name):
            description += " at another time"
        if entry.reference_inherited:
            description += f" for {entry.reference_text or name_of(entry.reference)}"
        return description

    async def _balance(self, act: Balance) -> str:
        request = posting_service_pb2.GetBalanceAtRequest(
            account=id_of(act.name), basis=BASES[act.by], time=self._moment(act.at)
        )
        balance = (await self._call(wire.GET_BALANCE_AT, request)).balance
        return f"posted {number(balance.debits_posted)}/{number(balance.credits_posted)}"

    def _moment(self, at: str) -> int:
        return day_ns(int(at)) if at.lstrip("-").isdecimal() else self._moments.get(at, 1)

    async def _transfer(self, act: Transfer) -> str:
        request = posting_service_pb2.GetTransfersRequest(ids=[id_of(act.id)])
        answer = (await self._call(wire.GET_TRANSFERS, request)).transfers[0]
        return self._fault(answer) or self._stored(answer.stored)

    def _stored(self, stored: transfer_pb2.StoredTransfer, *, is_listed: bool = False) -> str:
        """Format a stored transfer. A listed refusal's timestamp is ignored, because the account's group assigns it."""
        identity = name_of(stored.transfer.id)
        parts = [Outcome(stored.outcome).name, f"moved {number(stored.moved)}"]
        has_own_time = is_listed and not took_effect(stored.outcome)
        if stored.timestamp != self._moments.get(identity) and not has_own_time:
            parts.append("at another time")
        if stored.leg:
            parts.append(f"leg {stored.leg}")
        if stored.chain_state:
            parts.append(transfer_pb2.ChainState.Name(stored.chain_state).removeprefix("CHAIN_STATE_").lower())
        if stored.reservation_state:
            state = transfer_pb2.ReservationState.Name(stored.reservation_state)
            parts.append(state.removeprefix("RESERVATION_STATE_").lower())
        if stored.HasField("adjusted_amount"):
            amounts = (number(stored.adjusted_amount), number(stored.committed), number(stored.given_back))
            parts.append("adjusted to {}, committed {}, given back {}".format(*amounts))
        if stored.adjusted_deadline:
            after_s = (stored.adjusted_deadline - stored.timestamp) / 10**9
            # A slow group delays the requests between a reservation and its adjustment by a few seconds.
            parts.append(f"expires after {round(after_s, -2) if after_s > 900 else round(2 * after_s) / 2} s")
        if number(stored.reversed):
            parts.append(f"reversed {number(stored.reversed)}")
        if stored.transfer.reference_text:
            stored.transfer.ClearField("reference")  # The engine adds a digest of the text.
        if stored.transfer != self._asked.get(identity):
            parts += ["of another body", *asked_of(stored.transfer)]
        return ", ".join(parts)


async def skip_periods(simulated: Cluster, periods: int) -> None:
    """Let background work finish, and move all clocks forward at once, which is much cheaper than waiting."""
    await asyncio.sleep(0.2)
    simulated.loop.virtual_s += periods * EXPIRY_PERIOD_S


def build_account(opening: Opening) -> account_pb2.Account:
    """Convert an opening to a protobuf account."""
    flags = LIMITS[opening.limit] | (AccountFlag.FROZEN if opening.frozen else AccountFlag.NONE)
    account = account_pb2.Account(
        id=id_of(opening.name),
        ledger=opening.ledger,
        code=code_of(opening.name),
        flags=[int(flag) for flag in flags],  # type: ignore[misc]
        overdraft_limit=uint128(opening.overdraft),
        name=opening.label,
        description=opening.description,
        metadata=parse_metadata(opening.meta),
    )
    name_limits(account, opening)
    name_controls(account, opening)
    return account


def build_update(update: Update) -> account_pb2.AccountUpdate:
    """Convert an update to its protobuf message."""
    message = account_pb2.AccountUpdate(
        id=id_of(update.id),
        account=id_of(update.name),
        ledger=update.ledger,
        expected_version=update.version,
        overdraft_limit=uint128(update.overdraft),
        frozen=update.frozen,
        closed=update.closed,
        name=update.label or None,
        description=update.description or None,
        metadata=parse_metadata(update.meta),
        add_balance_limit=int(LIMITS[update.limit]),  # type: ignore[arg-type]
        redact=update.redact,
    )
    name_limits(message, update)
    name_controls(message, update)
    return message


def build_search(search: List) -> finding_pb2.ListTransfersRequest:
    """Convert a search to its request, without the start time and the page size."""
    return finding_pb2.ListTransfersRequest(
        account=b"" if search.name == "-" else id_of(search.name),
        reference=id_of(search.ref) if search.ref else b"",
        reference_text=search.ref_text,
        codes=[search.code] * search.copies if search.code else [],
        metadata=parse_metadata(search.meta),
        annotations=parse_metadata(search.annotations),
        with_refusals=search.refusals,
        newest_first=search.newest,
        open_holds=search.holds,
    )


def name_limits(command: account_pb2.Account | account_pb2.AccountUpdate, act: Opening | Update) -> None:
    """Copy an action's velocity limits into an account or an account update."""
    for limits, text in ((command.debit_limits, act.most), (command.credit_limits, act.most_in)):
        for field, most in zip(LIMIT_FIELDS, text.split("/"), strict=False):
            if most.strip("-"):
                getattr(limits, field).CopyFrom(uint128(NO_LIMIT if most == "none" else int(most)))


def name_controls(command: account_pb2.Account | account_pb2.AccountUpdate, act: Opening | Update) -> None:
    """Copy an action's blocks and maximum balance into an account or an account update."""
    for field, reason in (("debit_block", act.debit_block), ("credit_block", act.credit_block)):
        if reason:
            setattr(command, field, "" if reason == "none" else reason)
    if (balance_max := parse_balance_max(act)) is not None:
        command.balance_max.CopyFrom(uint128(balance_max))


def parse_balance_max(act: Opening | Update) -> int | None:
    """Return the maximum balance that an action sets, `NO_LIMIT` if it removes the maximum, or None."""
    return None if act.balance_max == "" else NO_LIMIT if act.balance_max == "none" else int(act.balance_max)


def describe_controls(is_blocked: Sequence[object], balance_max: int | None) -> str:
    """Format an account's blocks on debits and credits and its maximum balance, as the end of a response."""
    blocks = [f", {side} blocked" for side, is_set in zip(("debits", "credits"), is_blocked, strict=True) if is_set]
    return "".join(blocks) + ("" if balance_max is None else f", maximum {balance_max}")


def account_answer(answer: account_pb2.AccountAnswer) -> str:
    """Format the response to an account read."""
    balances, flags = answer.state.balances, sum(answer.state.account.flags) & ~AccountFlag.BUCKET
    description = account_text(
        (number(balances.debits_posted), number(balances.credits_posted)),
        (number(balances.debits_reserved), number(balances.credits_reserved)),
        signed(balances.available),
        flags,
    )
    for word, left in (("left", balances.debit_allowance), ("room", balances.credit_allowance)):
        description += f", {word} {number(left.left_today)}" if left.HasField("left_today") else ""
    account = answer.state.account
    balance_max = number(account.balance_max) if account.HasField("balance_max") else None
    description += describe_controls((account.debit_block, account.credit_block), balance_max)
    differs = balances.balance != difference(balances.credits_posted, balances.debits_posted)
    return description + (f", balance {signed(balances.balance)}" if differs else "")


def account_text(posted: tuple[int, int], reserved: tuple[int, int], available: int, flags: int) -> str:
    """Format an account's totals as debits/credits, with the available amount only if the account has a limit."""
    parts = [f"posted {posted[0]}/{posted[1]}"]
    if any(reserved):
        parts.append(f"reserved {reserved[0]}/{reserved[1]}")
    if flags & LIMITED:
        parts.append(f"available {available}")
    return ", ".join([*parts, *(str(one.name).lower() for one in AccountFlag if flags & one & ~LIMITED)])


def parted(lines: Sequence[Line]) -> Iterator[list[Line]]:
    """Yield the lines of a history in sets that start concurrently."""
    together: list[Line] = []
    for line in lines:
        if together and not line.beside:
            yield together
            together = []
        together.append(line)
    if together:
        yield together


def transfers_of(chain: Chain) -> Iterator[transfer_pb2.Transfer]:
    """Convert a chain's legs to protobuf transfers."""
    for at, leg in enumerate(chain, 1):
        flags = leg.flags | (Flag.LINKED if at < len(chain) else Flag.NONE)
        yield transfer_pb2.Transfer(
            id=id_of(leg.id),
            debit_account=id_of(leg.debit),
            credit_account=id_of(leg.credit),
            amount=uint128(leg.amount),
            ledger=leg.ledger,
            kind=int(leg.kind),  # type: ignore[arg-type]
            flags=[int(flag) for flag in flags],  # type: ignore[misc]
            followed=id_of(leg.of) if leg.of else b"",
            reference=id_of(leg.ref) if leg.ref else b"",
            code=leg.code,
            timeout_s=leg.timeout,
            effective_at=day_ns(leg.day) if leg.day else 0,
            reference_text=leg.ref_text,
            description=leg.description,
            metadata=parse_metadata(leg.meta),
            expected_total=uint128(leg.expects) if flags & Flag.EXPECTS_TOTAL else None,
        )


def asked_of(transfer: transfer_pb2.Transfer) -> Iterator[str]:
    """Yield a short text for each field that is set in a transfer."""
    yield transfer_pb2.TransferKind.Name(transfer.kind).removeprefix("TRANSFER_KIND_").lower()
    yield f"{name_of(transfer.debit_account)} {name_of(transfer.credit_account)} {number(transfer.amount)}"
    for name in ("ledger", "code", "timeout_s"):
        if value := getattr(transfer, name):
            yield f"{name} {value}"
    for name in ("followed", "reference"):
        if value := getattr(transfer, name):
            yield f"{name} {name_of(value)}"
    if transfer.effective_at:
        yield f"day {(transfer.effective_at - BEGIN_NS) // DAY_NS}"
    if transfer.flags:
        yield "flags " + ",".join(sorted(Flag(one).name or "" for one in transfer.flags))


def outcome_of(result: Any) -> str:
    """Return the name of a result's outcome, or its fault if there is no outcome."""
    if result.WhichOneof("answer") == "outcome":
        return Outcome(result.outcome).name
    fault = fault_from_status(result.fault)
    return f"no answer: {fault.reason if fault else result.fault.code}"


def code_of(name: str) -> int:
    """Derive an account code from a name, so that some accounts share a code."""
    return ord(name[0]) % 3


def day_ns(day: int) -> int:
    """Return the timestamp in nanoseconds that lies `day` days after the start of the history."""
    return BEGIN_NS + day * DAY_NS


def number(value: Any) -> int:
    """Convert an unsigned 128-bit protobuf value to an int."""
    return int(value.low) | int(value.high) << 64


def signed(value: Any) -> int:
    """Convert a signed 128-bit protobuf value to an int."""
    found = number(value)
    return found - (1 << 128) if found >> 127 else found


def difference(one: Any, other: Any) -> types_pb2.Int128:
    """Subtract two unsigned 128-bit protobuf values to get the expected signed balance."""
    wrapped = (number(one) - number(other)) & ((1 << 128) - 1)
    return types_pb2.Int128(low=wrapped & ((1 << 64) - 1), high=wrapped >> 64)
