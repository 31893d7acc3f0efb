"""Sends each kind of read, and compares the response with the model."""

from collections import Counter
from collections.abc import Iterator, Set
from itertools import accumulate
from typing import Any

from chaos.generator import operations
from chaos.generator.limits import FILTER_CODES_MAX, NEAR_IDS_MAX, RECEIPTS_MAX, REQUEST_ITEMS_MAX
from chaos.generator.operations import Leg, parse_metadata
from engine.core.formats.records import AccountFlag, Kind
from engine.core.outcomes import Outcome
from engine.core.placement import compute_account_slots
from engine.messages.message_codec import ids_to_words
from engine.rpc.groups.group_client import ROUTER_CALLER
from postingengine import Flag
from postingengine.annotations import decode_annotation_revision
from postingengine.v1 import admin_service_pb2, finding_pb2, history_pb2, statement_pb2, totals_pb2, transfer_pb2
from postingengine.v1 import posting_service_pb2 as api
from tests.checker.caller import Rejected, call, read_pages
from tests.checker.lifecycle.deployment import Deployment
from tests.checker.lifecycle.optional_refusals import drop_superseded_refusals, find_optional_refusals
from tests.checker.model import LedgerModel, ModelTransfer, read_account
from tests.checker.model_annotations import describe_revision
from tests.checker.violations import Violation, require_equal
from tests.equality.acts import text_of
from tests.equality.play import (
    BASES,
    LIMITED,
    MOVES,
    account_answer,
    build_search,
    day_ns,
    id_of,
    name_of,
    number,
    signed,
)
from tests.simulation.groups.wire import CLIENTS

PUBLIC_FLAGS = LIMITED | AccountFlag.FROZEN | AccountFlag.CLOSED
COPIES_MAX = {operations.Receipt: RECEIPTS_MAX, operations.NearIds: NEAR_IDS_MAX, operations.List: FILTER_CODES_MAX}
HISTORY_ATTEMPTS_MAX = 20
RESERVATION_STATES = {
    None: transfer_pb2.RESERVATION_STATE_OPEN,
    Outcome.RESERVATION_ALREADY_COMMITTED: transfer_pb2.RESERVATION_STATE_COMMITTED,
    Outcome.RESERVATION_ALREADY_RELEASED: transfer_pb2.RESERVATION_STATE_RELEASED,
    Outcome.RESERVATION_EXPIRED: transfer_pb2.RESERVATION_STATE_EXPIRED,
}


def describe_request(leg: Leg) -> tuple[object, ...]:
    """Return the fields that lookups and events must repeat."""
    texts = leg.ref or leg.ref_text, leg.description, parse_metadata(leg.meta)
    return int(leg.kind), leg.debit, leg.credit, leg.of, leg.amount, int(leg.flags), leg.code, leg.timeout, *texts


def expect_account(model: LedgerModel, name: str) -> dict[str, object]:
    """Return the state that reads and mirrors must show for an account."""
    account, (meta, description) = model.ledger.accounts[id_of(name)], model.account_texts[name]
    settings = int(account.flags & PUBLIC_FLAGS), account.overdraft, account.version
    return {"totals": account.counters, "settings": settings, "texts": (parse_metadata(meta), description)}


def get_value_ns(transfer: ModelTransfer) -> int:
    """Return a transfer's value date."""
    return day_ns(transfer.leg.day) if transfer.leg.day else transfer.booked_ns


class ReadChecker:
    """Checks reads through one router, while no write is in progress."""

    def __init__(self, cluster: Deployment, router: str, model: LedgerModel) -> None:
        self._cluster, self._router, self._model = cluster, router, model

    async def check(self, read: operations.Reading) -> None:
        """Send a read. Raises `Violation` unless the model gives the same response."""
        has_valid_size = 0 < getattr(read, "copies", 1) <= COPIES_MAX.get(type(read), REQUEST_ITEMS_MAX)
        try:
            try:
                await CHECKS[type(read)](self, read)
                require_equal("acceptance", True, has_valid_size)
            except Rejected as rejection:
                is_unknown = hasattr(read, "id") and read.id not in self._model.transfers
                if has_valid_size and not is_unknown:
                    raise Violation("rejected read", rejection) from None
        except Violation as violation:
            violation.add_note(f"in `{text_of(read)}`")
            raise

    async def _call(self, request: Any) -> Any:
        return await call(self._cluster, self._router, request)

    async def _read_pages(self, request: Any, field: str, page_size: int) -> list[Any]:
        return await read_pages(self._cluster, self._router, request, field, page_size)

    # Accounts.

    def _compare_account(self, state: Any, name: str) -> None:
        account, balances = state.account, state.balances
        totals = balances.debits_posted, balances.credits_posted, balances.debits_reserved, balances.credits_reserved
        observed = {
            "totals": tuple(map(number, totals)),
            "settings": (int(sum(account.flags) & PUBLIC_FLAGS), number(account.overdraft_limit), state.version),
            "texts": (dict(account.metadata), account.description),
        }
        require_equal("account", {name: observed}, {name: expect_account(self._model, name)})
        require_equal("name", {name: account.name}, {name: self._model.labels[name]})
        expected = self._model.estimate_account(name)
        amounts = signed(balances.available), signed(balances.balance)
        require_equal("available amount", amounts, (min(expected.available, 2**127 - 1), expected.balance))

    async def check_account(self, read: operations.Read) -> None:
        results = (await self._call(api.GetAccountsRequest(ids=[id_of(read.name)] * read.copies))).accounts
        require_equal("number of results", len(results), read.copies)
        self._compare_account(results[-1].state, read.name)
        require_equal(
            "velocity limits", account_answer(results[-1]), read_account(self._model.ledger, id_of(read.name))
        )

    async def check_accounts(self, read: operations.Accounts) -> None:
        request = finding_pb2.ListAccountsRequest(metadata=parse_metadata(read.meta), name=read.label)
        states = [result.state for result in await self._read_pages(request, "accounts", read.page)]
        names = [name for name, (meta, _) in self._model.account_texts.items() if _has_pairs(meta, read.meta)]
        names = [name for name in names if _matches_label(_fold(self._model.labels[name]), _fold(read.label))]
        require_equal("list of accounts", sorted(name_of(state.account.id) for state in states), sorted(names))
        for state in states:
            self._compare_account(state, name_of(state.account.id))

    async def check_totals(self, read: operations.Totals) -> None:
        response = await self._call(
            totals_pb2.GetTotalsRequest(ledger=read.ledger, name=read.label, with_accounts=True)
        )
        ids = (id_of(name) for name, label in self._model.labels.items() if _matches_label(label, read.label))
        accounts = ((key, self._model.ledger.accounts[key]) for key in ids)
        expected = {key: account.counters[:2] for key, account in accounts if account.ledger == read.ledger}
        require_equal(
            "totals", {part.id: (int(part.debits), int(part.credits)) for part in response.accounts}, expected
        )
        require_equal(
            "totals",
            sum(int(ledger.debits) for ledger in response.ledgers),
            sum(debits for debits, _ in expected.values()),
        )

    async def check_near_ids(self, read: operations.NearIds) -> None:
        ids = set((await self._call(api.MakeIdsRequest(near=id_of(read.name), count=read.copies))).ids)
        settings = (await self._cluster.find_leader(0)).replica.settings()
        words = ids_to_words([id_of(read.name), *ids])
        slots = set(compute_account_slots(words, 0, settings.hash_seed, settings.placement_hash).tolist())
        require_equal("number of new ids and of their slots", (len(ids), len(slots)), (read.copies, 1))

    # Statements and past balances.

    def _list_entries(self, name: str, basis: str) -> list[tuple[int, ModelTransfer]]:
        transfers = (transfer for transfer in self._model.transfers.values() if transfer.get_sign(name))
        entries = [(get_value_ns(entry) if basis == "value" else entry.booked_ns, entry) for entry in transfers]
        return sorted(entries, key=lambda entry: entry[0])

    def _sum_entries(self, name: str, until_ns: int, basis: str = "booked") -> tuple[int, ...]:
        entries = [entry for time_ns, entry in self._list_entries(name, basis) if time_ns <= until_ns]
        return tuple(sum(entry.moved for entry in entries if entry.get_sign(name) == sign) for sign in (-1, 1))

    async def check_statement(self, read: operations.Statement) -> None:
        request = api.ListEntriesRequest(account=id_of(read.name), basis=BASES[read.by])
        entries = await self._read_pages(request, "entries", read.page)
        amounts = [
            number(entry.amount) * (-1 if entry.side == statement_pb2.ENTRY_SIDE_DEBIT else 1) for entry in entries
        ]
        observed = [
            (name_of(entry.transfer_id), amount, entry.timestamp, _read_texts(entry))
            for entry, amount in zip(entries, amounts, strict=True)
        ]
        expected = []
        for _, transfer in self._list_entries(read.name, read.by):
            leg = self._model.annotations.show(transfer.leg)
            texts = self._find_reference(leg), leg.description, parse_metadata(leg.meta)
            expected.append((leg.id, transfer.get_sign(read.name) * transfer.moved, transfer.booked_ns, texts))
        require_equal("statement", observed, expected)
        require_equal("running balance", [signed(entry.running_balance) for entry in entries], [*accumulate(amounts)])

    async def check_past_balance(self, read: operations.Balance) -> None:
        transfer = self._model.transfers.get(read.at)
        time_ns = day_ns(int(read.at)) if read.at.lstrip("-").isdecimal() else transfer.booked_ns if transfer else 1
        request = api.GetBalanceAtRequest(account=id_of(read.name), basis=BASES[read.by], time=time_ns)
        balance = (await self._call(request)).balance
        totals = number(balance.debits_posted), number(balance.credits_posted)
        require_equal("past balance", totals, self._sum_entries(read.name, time_ns, read.by))

    async def check_receipt(self, read: operations.Receipt) -> None:
        receipts = (await self._call(api.GetTransferBalancesRequest(ids=[id_of(read.id)] * read.copies))).balances
        require_equal("number of results", len(receipts), read.copies)
        self.compare_receipt(receipts[-1], read.id)

    def compare_receipt(self, receipt: transfer_pb2.TransferBalances, transfer_id: str) -> None:
        """Compare the balances right after a transfer."""
        transfer, expected = self._model.transfers.get(transfer_id), None
        if transfer and transfer.is_posted:
            totals = (self._sum_entries(name, transfer.booked_ns) for name in (transfer.leg.debit, transfer.leg.credit))
            expected = [credits - debits for debits, credits in totals]
        observed = [signed(receipt.debit_balance), signed(receipt.credit_balance)]
        require_equal("receipt", observed if receipt.HasField("debit_balance") else None, expected)

    # Transfers.

    def _compare_transfer(self, stored: transfer_pb2.StoredTransfer, subject: str) -> None:
        sent = stored.transfer
        transfer = self._model.transfers[name_of(sent.id)]
        leg, record = self._model.annotations.show(transfer.leg), transfer.record
        names = map(name_of, (sent.debit_account, sent.credit_account, sent.followed))
        numbers = number(sent.amount), int(sum(sent.flags) & ~Flag.LINKED), sent.code, sent.timeout_s
        pairs = {
            "request": ((sent.kind, *names, *numbers, *_read_texts(sent)), describe_request(leg)),
            "expected total": (number(sent.expected_total), leg.expects * bool(leg.flags & Flag.EXPECTS_TOTAL)),
            "is posted": (stored.outcome == Outcome.POSTED, transfer.is_posted),
            "moved": (number(stored.moved), transfer.moved),
            "reversed": (number(stored.reversed), record.reversed),
            "annotations": (
                (dict(stored.annotations), stored.annotations_version, stored.redacted),
                self._model.annotations.get_state(leg.id),
            ),
        }
        if stored.HasField("coordinator") and stored.group != stored.coordinator and not stored.HasField("reversed"):
            del pairs["reversed"]  # An overloaded coordinator has left the lookup to a participant.
        if transfer.is_posted:
            pairs["time"] = stored.timestamp, transfer.booked_ns
        elif len(transfer.chain) == 1 and record.outcome != Outcome.CHAIN_FAILED:
            pairs["outcome"] = stored.outcome, record.outcome
        if transfer.is_posted and leg.kind == Kind.RESERVE:
            dependents = self._model.list_dependents(leg.id)
            committed = self._model.sum_commits(leg.id)
            is_adjusted = any(other.leg.kind == Kind.ADJUST for other in dependents)
            pairs["state"] = stored.reservation_state, RESERVATION_STATES[record.ended]
            pairs["remaining"] = number(stored.remaining), record.remaining
            pairs["committed"] = number(stored.committed), committed
            pairs["given back"] = number(stored.given_back), max(0, record.total - committed - record.remaining)
            pairs["adjusted amount"] = number(stored.adjusted_amount), record.total * is_adjusted
        for field, (observed, expected) in pairs.items():
            require_equal(f"{subject} ({field})", {leg.id: observed}, {leg.id: expected})

    async def check_lookup(self, read: operations.Transfer) -> None:
        await self._look_up([read.id] * read.copies)

    async def check_all_transfers(self) -> None:
        ids = list(self._model.transfers)
        for first in range(0, len(ids), REQUEST_ITEMS_MAX):
            await self._look_up(ids[first : first + REQUEST_ITEMS_MAX])

    async def _look_up(self, ids: list[str]) -> None:
        request, first = api.GetTransfersRequest(ids=map(id_of, ids)), self._model.transfers.get(ids[0])
        if first is not None:
            request.account = (b"", id_of(first.leg.debit), id_of(first.leg.credit))[len(self._model.transfers) % 3]
        results = (await self._call(request)).transfers
        expected = [name if name in self._model.transfers else "" for name in ids]
        require_equal("lookup", [name_of(result.stored.transfer.id) for result in results], expected)
        for result in dict(zip(ids, results, strict=True)).values():
            if result.HasField("stored"):
                self._compare_transfer(result.stored, "lookup")

    async def check_chain(self, read: operations.Legs) -> None:
        legs = (await self._call(api.GetChainRequest(id=id_of(read.id)))).legs
        transfer = self._model.transfers.get(read.id)
        require_equal(
            "chain", [name_of(leg.transfer.id) for leg in legs], transfer and [leg.id for leg in transfer.chain]
        )
        for stored in legs:
            self._compare_transfer(stored, "chain")

    async def check_history(self, read: operations.History) -> None:
        for _ in range(HISTORY_ATTEMPTS_MAX):  # An overloaded group is reported as missing, instead of as a fault.
            response = await self._call(history_pb2.GetTransferHistoryRequest(id=id_of(read.id)))
            if not response.missing:
                break
        require_equal("history", True, read.id in self._model.transfers)
        self._compare_transfer(response.transfer, "history")
        changes = map(decode_annotation_revision, response.annotation_changes)
        require_equal(
            "annotation changes", [*map(describe_revision, changes)], self._model.annotations.list_changes(read.id)
        )
        redacted = {id_of(name) for name in self._model.annotations.list_redacted()}
        texts = [step.description for step in response.events if step.description and step.transfer_id in redacted]
        require_equal("redacted steps", texts, [])
        steps = [step for step in response.events if step.step in MOVES and step.outcome == Outcome.POSTED]
        observed = {name_of(step.transfer_id) for step in steps}
        transfers = [self._model.transfers[read.id], *self._model.list_dependents(read.id)]
        expected = {transfer.leg.id for transfer in transfers if transfer.is_posted}
        indirect = {
            other.leg.id for transfer in transfers[1:] for other in self._model.list_dependents(transfer.leg.id)
        }
        require_equal("history", sorted(observed - indirect), sorted(expected))

    async def check_open_reservations(self, read: operations.Open) -> None:
        listed = await self._read_pages(admin_service_pb2.ListOpenRequest(), "reservations", read.page)
        transfers = self._model.transfers.items()
        expected = [(name, transfer.record.remaining) for name, transfer in transfers if transfer.record.is_open]
        observed = {(name_of(reservation.id), number(reservation.remaining)) for reservation in listed}
        require_equal("open reservations", sorted(observed), sorted(expected))

    async def check_search(self, read: operations.List) -> None:
        request = build_search(read)
        request.from_time = int(bool(read.since))
        listed = drop_superseded_refusals(await self._read_pages(request, "transfers", read.page), self._model)
        ids = [name_of(stored.transfer.id) for stored in listed]
        optional_ids = find_optional_refusals(
            self._cluster, self._model, by_account=read.name != "-", by_reference=bool(read.ref or read.ref_text)
        )
        expected = {name: 1 for name in self._search(read) if name in ids or name not in optional_ids}
        require_equal("search", dict(Counter(ids)), expected)
        for stored in listed:
            self._compare_transfer(stored, "search")
        transfers = map(self._model.transfers.__getitem__, ids)
        order = [(transfer.applied_ns, transfer.leg.id) for transfer in transfers if transfer.is_posted]
        require_equal("order of a search", order, sorted(order, key=lambda pair: pair[0], reverse=read.newest))

    async def check_audit_searches(self, imported_ids: Set[str]) -> None:
        """Search for all overrides and for the only caller's transfers, also those that recovery workers finished.

        No caller has sent an imported transfer, so only the search for overrides can list it. A stray request may use
        a router's name, and its transfer must then be listed under exactly one of the two names.
        """
        forged = await self._read_pages(finding_pb2.ListTransfersRequest(caller=ROUTER_CALLER[1]), "transfers", 0)
        forged = [item for item in forged if item.asked_by and item.transfer.id in self._cluster.ids_sent_as_router]
        overrides = Flag.FORCE, Flag.LIMIT_EXEMPT
        for flags, caller in ((overrides, ""), ((), CLIENTS), ((), "nobody")):
            request = finding_pb2.ListTransfersRequest(flags=flags, caller=caller)
            listed = await self._read_pages(request, "transfers", 0) + (forged if caller == CLIENTS else [])
            posted = [transfer.leg for transfer in self._model.listed_transfers.values() if transfer.is_posted]
            sent_ids = self._model.transfers.keys() - imported_ids if caller == CLIENTS else ()
            expected = Counter(leg.id for leg in posted if leg.flags & sum(flags) or leg.id in sent_ids)
            observed = Counter(name_of(stored.transfer.id) for stored in listed if flags or stored.asked_by)
            unknown = Counter(name_of(stored.transfer.id) for stored in listed if not (flags or stored.asked_by))
            require_equal("audit search", dict(observed + (unknown & expected)), dict(expected))

    def _search(self, read: operations.List) -> Iterator[str]:
        reference = read.ref or read.ref_text
        for transfer in self._model.listed_transfers.values():
            leg = self._model.annotations.show(transfer.leg)
            if (
                read.name in ("-", leg.debit, leg.credit)
                and read.code in (0, leg.code)
                and (transfer.is_posted or read.refusals)
                and (transfer.record.is_open or not read.holds)
                and reference in ("", self._find_reference(leg))
                and _has_pairs(leg.meta, read.meta)
                and parse_metadata(read.annotations).items() <= self._model.annotations.get_state(leg.id).pairs.items()
            ):
                yield leg.id

    def _find_reference(self, leg: Leg) -> str:
        """Return a transfer's own or inherited reference."""
        original, ids = self._model.transfers.get(leg.of), list(self._model.transfers)
        if original and ids.index(leg.of) > ids.index(leg.id):  # A prevention is stored before its reservation.
            original = None
        return leg.ref or leg.ref_text or (self._find_reference(original.leg) if original else "")


def _read_texts(message: Any) -> tuple[object, ...]:
    return message.reference_text or name_of(message.reference), message.description, dict(message.metadata)


def _fold(label: str) -> str:
    return label.lower().replace("é", "e")


def _matches_label(label: str, wanted: str) -> bool:
    return label.startswith(wanted[:-1]) if wanted.endswith("*") else wanted in ("", label)


def _has_pairs(meta: str, wanted: str) -> bool:
    return parse_metadata(wanted).items() <= parse_metadata(meta).items()


CHECKS = {
    operations.Read: ReadChecker.check_account,
    operations.Accounts: ReadChecker.check_accounts,
    operations.Totals: ReadChecker.check_totals,
    operations.NearIds: ReadChecker.check_near_ids,
    operations.Statement: ReadChecker.check_statement,
    operations.Balance: ReadChecker.check_past_balance,
    operations.Receipt: ReadChecker.check_receipt,
    operations.Transfer: ReadChecker.check_lookup,
    operations.Legs: ReadChecker.check_chain,
    operations.History: ReadChecker.check_history,
    operations.Open: ReadChecker.check_open_reservations,
    operations.List: ReadChecker.check_search,
}
"""The check of each kind of read. The reports of a closed day are compared with one group instead (`comparing`)."""
