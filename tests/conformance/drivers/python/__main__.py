"""Runs conformance commands with the blocking Python client."""

import asyncio
import json
import sys
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import asdict, replace
from datetime import UTC, datetime
from decimal import Decimal
from itertools import islice
from typing import Any

import postingengine
from postingengine import (
    AMOUNT_ALL,
    NO_LIMIT,
    Account,
    AccountFlag,
    AccountStatus,
    AnnotationRevision,
    AsyncClient,
    Basis,
    Client,
    Condition,
    Consistency,
    ControlChanges,
    Destination,
    EventKind,
    Fault,
    Flag,
    InvalidRequest,
    Kind,
    Limits,
    NotFound,
    Result,
    StoredTransfer,
    Total,
    Transfer,
    amounts_moved,
    id_for,
    key_legs,
    leg_id,
    refund_backwards,
    refund_in_proportion,
    split_by_percentages,
    split_by_shares,
    whole_units,
    with_conditions,
)
from postingengine.common.ids import NAMED_PREFIXES
from tests.conformance.drivers.python.payments import format_payment, parse_payment

Json = dict[str, Any]
SCALE = 2


def parse_id(text: str) -> uuid.UUID | str:
    return text if text.startswith(NAMED_PREFIXES) else uuid.UUID(text)


def parse_flags(names: list[str]) -> Flag:
    return Flag(sum(Flag[name] for name in names))


def parse_transfer(fields: Json) -> Json:
    """Return the arguments that `post`, `reserve` and `Transfer` share."""
    parsers = {"id": parse_id, "debit": parse_id, "credit": parse_id, "amount": Decimal}
    parsers |= {"effective_at": datetime.fromisoformat, "metadata": dict, "balances": bool}
    parsers |= {"code": int, "kind": Kind.__getitem__, "flags": parse_flags}
    return {name: parsers.get(name, str)(value) for name, value in fields.items()}


def format_amount(minor: int) -> str:
    return str(whole_units(minor, SCALE))


def format_time(time_ns: int) -> str:
    return f"{datetime.fromtimestamp(time_ns // 10**9, UTC):%Y-%m-%dT%H:%M:%SZ}"


def parse_controls(fields: Json) -> Json:
    """Convert the controls of `create_account` and `update_account` to the client's arguments."""
    if "balance_max" in fields:
        fields["balance_max"] = NO_LIMIT if fields["balance_max"] == "none" else Decimal(fields["balance_max"])
    if day_max := fields.pop("day_max", None):
        fields["debit_limits"] = Limits(day_max=NO_LIMIT if day_max == "none" else Decimal(day_max))
    if fields.pop("no_overdraft", False):
        fields["add_balance_limit"] = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS
    return fields


def format_maximum(minor: int | None) -> str | None:
    return None if minor is None else "none" if minor == NO_LIMIT else format_amount(minor)


def format_controls(controls: ControlChanges) -> Json:
    changes = {"balance_max": format_maximum(controls.balance_max), "no_overdraft": bool(controls.added_balance_limit)}
    return controls._asdict() | changes


def format_total(total: Total) -> Json:
    amounts = {name: format_amount(getattr(total, name)) for name in ("debit_balance", "credit_balance", "balance")}
    return {"ledger": total.ledger.code, "accounts": total.accounts, **amounts}


def format_result(result: Result) -> Json:
    amounts = {name: getattr(result, name) for name in ("moved", "debit_balance", "credit_balance")}
    fields = {name: format_amount(amount) for name, amount in amounts.items() if amount is not None}
    return {"id": str(result.uuid), "outcome": result.outcome.name, "replayed": result.replayed, **fields}


def format_results(results: list[Result]) -> Json:
    return {"results": [format_result(result) for result in results]}


def format_fault(fault: Fault) -> Json:
    if isinstance(fault, InvalidRequest):
        return {"error": "invalid", "message": str(fault)}
    error = "unknown_outcome" if fault.outcome_unknown else "failed"
    return {"error": error, "message": str(fault), "ids": [str(id) for id in fault.ids]}


def format_change(change: AnnotationRevision) -> Json:
    return change._asdict() | {"id": str(change.id), "set": dict(change.set), "caller": change.asked_by}


def format_stored(stored: StoredTransfer) -> Json:
    transfer = stored.transfer
    fields = {name: str(getattr(transfer, name)) for name in ("id", "debit", "credit")}
    fields |= {"kind": transfer.kind.name, "moved": format_amount(stored.moved), "outcome": stored.outcome.name}
    fields |= {"metadata": dict(transfer.metadata), "description": transfer.description, "caller": stored.asked_by}
    fields |= {"annotations": dict(stored.annotations), "annotations_version": stored.annotations_version}
    fields["redacted"] = stored.redacted
    if transfer.kind == Kind.RESERVE:
        fields["state"] = stored.reservation_state.name
        fields |= {"committed": format_amount(stored.committed), "remaining": format_amount(stored.remaining)}
        if stored.adjusted_deadline:
            fields |= {"total": format_amount(stored.adjusted_amount), "expires_at": format_time(stored.expires_at)}
    return fields


class Commands:
    """One method per command, which takes the command's fields as arguments."""

    client: Client | None = None

    def respond(self, command: Json) -> Json:
        time.sleep(command.pop("delay_ms", 0) / 1000)
        try:
            return getattr(self, command.pop("op"))(**command)
        except Fault as fault:
            return format_fault(fault)

    def together(self, commands: list[Json]) -> Json:
        with ThreadPoolExecutor(len(commands)) as callers:
            return {"responses": list(callers.map(self.respond, commands))}

    def close(self) -> None:
        if self.client is not None:
            self.client.close()

    def connect(self, servers: list[str], timeout_ms: int, fail_fast: bool = False) -> Json:
        self.close()
        self.client = Client(servers, timeout_s=timeout_ms / 1000, fail_fast=fail_fast)
        self.servers = servers
        return {}

    def load(self, kind: str, callers: int, count: int, sources: list[str]) -> Json:
        """Use the asyncio client, because it costs the servers least."""
        ids = [uuid.UUID(source) for source in sources]

        async def run_caller(client: AsyncClient, caller: int) -> None:
            for number in range(caller, count * callers, callers):
                debit, credit = ids[2 * number % len(ids)], ids[2 * number % len(ids) + 1]
                if kind == "balance":
                    await client.balance(debit)
                else:
                    assert (await client.post(debit, credit, 1, ledger="EUR")).posted

        async def run_all() -> None:
            async with AsyncClient(self.servers) as client:
                await asyncio.gather(*(run_caller(client, caller) for caller in range(callers)))

        asyncio.run(run_all())
        return {}

    def create_account(self, id: str, ledger: str, *, no_overdraft: bool, **fields: Any) -> Json:
        flags = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS if no_overdraft else AccountFlag.NONE
        return format_result(
            self.client.create_account(Account(parse_id(id), ledger, flags=flags, **parse_controls(fields)))
        )

    def update_account(self, id: str, account: str, **changes: Any) -> Json:
        update = self.client.account(parse_id(account)).changed(id=parse_id(id), **parse_controls(changes))
        return format_result(self.client.update_account(update))

    def post(self, transfer: Json) -> Json:
        return format_result(self.client.post(**parse_transfer(transfer)))

    def reserve(self, transfer: Json) -> Json:
        return format_result(self.client.reserve(**parse_transfer(transfer)))

    def batch(self, transfers: list[Json], **options: bool) -> Json:
        results = self.client.post_batch(
            [Transfer(**parse_transfer(fields)) for fields in transfers], **options
        ).results()
        return format_results(results)

    def chain(self, transfers: list[Json]) -> Json:
        requests = [fields.pop("balances", False) for fields in transfers]
        return self._post_chain([Transfer(**parse_transfer(fields)) for fields in transfers], balances=any(requests))

    def post_payment(self, payment: Json, timeout_ms: int | None = None, **options: bool) -> Json:
        timeout_s = timeout_ms and timeout_ms / 1000
        return format_payment(self.client.post_payment(parse_payment(payment), timeout_s=timeout_s, **options))

    def post_payments(self, payments: list[Json], **options: bool) -> Json:
        results = self.client.post_payments(map(parse_payment, payments), **options)
        return {
            "results": [format_fault(item) if isinstance(item, Fault) else format_payment(item) for item in results]
        }

    def get_payment(self, id: str) -> Json:
        return format_payment(self.client.payment(parse_id(id)))

    def id_for(self, id: str, text: str) -> Json:
        return {"id": str(id_for(parse_id(id), text))}

    def new_ids_for(self, account: str, count: int) -> Json:
        return {"ids": [str(self.client.new_id_for(parse_id(account))) for _ in range(count)]}

    def post_from(self, sources: list[str], transfer: Json, **options: bool) -> Json:
        return self._pay_from(self.client.post_from, sources, transfer, **options)

    def reserve_from(self, sources: list[str], transfer: Json, **options: bool) -> Json:
        return self._pay_from(self.client.reserve_from, sources, transfer, **options)

    def _pay_from(self, method: Any, sources: list[str], transfer: Json, **options: bool) -> Json:
        del transfer["debit"]
        return format_results(method([parse_id(source) for source in sources], **parse_transfer(transfer), **options))

    def post_to(self, destinations: list[Json], transfer: Json, **options: bool) -> Json:
        del transfer["credit"]
        parsed = [
            Destination(parse_id(item["credit"]), item.get("cap") and Decimal(item["cap"])) for item in destinations
        ]
        return format_results(self.client.post_to(destinations=parsed, **parse_transfer(transfer), **options))

    def post_if(self, conditions: list[Json], transfers: list[Json]) -> Json:
        parsers = {"account": parse_id, "available": bool}
        parsed = [Condition(**{name: parsers.get(name, Decimal)(item[name]) for name in item}) for item in conditions]
        return self._post_chain(with_conditions(parsed, [Transfer(**parse_transfer(leg)) for leg in transfers]))

    def commit_from(self, id: str, hold: str, amount: str | None = None, **fields: Any) -> Json:
        part = Decimal(amount) if amount else AMOUNT_ALL
        return format_results(self.client.commit_from(parse_id(hold), part, id=parse_id(id), **fields))

    def release_from(self, id: str, hold: str, **fields: Any) -> Json:
        return format_results(self.client.release_from(parse_id(hold), id=parse_id(id), **fields))

    def split(self, id: str, debit: str, amount: str, ledger: str, parts: list[Json], **options: str) -> Json:
        order, shares = parse_id(id), {parse_id(part["credit"]): Decimal(part["share"]) for part in parts}
        if options["by"] == "shares":
            amounts = split_by_shares(Decimal(amount), shares, scale=SCALE)
        else:
            remainder_to = parse_id(options["remainder_to"]) if "remainder_to" in options else None
            amounts = split_by_percentages(Decimal(amount), shares, remainder_to=remainder_to, scale=SCALE)
        legs = [
            Transfer(parse_id(debit), credit, part, ledger, id=leg_id(order, str(index)) if index else order)
            for index, (credit, part) in enumerate(amounts.items())
        ]
        return self._post_chain(key_legs(legs) if options.get("keyed_legs") else legs)

    def refund(self, id: str, leg: str, amount: str, refunded_before: str | None = None, **fields: Any) -> Json:
        chains = [leg, *fields.pop("other_chains", ())]
        legs = [stored for any_leg in chains for stored in self.client.chain(parse_id(any_leg))]
        if refunded_before is None:
            return self._post_chain(refund_backwards(legs, Decimal(amount), id=parse_id(id), scale=SCALE))
        before, attempt = Decimal(refunded_before), None
        if fields.pop("finds_attempt", False):
            attempt = self.client.chain(parse_id(id)) if any(self.client.transfers([parse_id(id)])) else []
        reversals = (refund_backwards if fields.pop("backwards", False) else refund_in_proportion)(
            legs, Decimal(amount), id=parse_id(id), refunded_before=before, scale=SCALE, earlier_attempt=attempt
        )
        reversals = key_legs(reversals) if fields.pop("keyed_legs", False) else reversals
        return self._post_chain([replace(reversal, **fields) for reversal in reversals])

    def _post_chain(self, legs: list[Transfer], **options: bool) -> Json:
        return format_results(self.client.post_chain(legs, **options))

    def commit(self, id: str, original: Json, amount: str | None = None, **options: bool) -> Json:
        return self._post_dependent(
            self.client.commit, id, original, Decimal(amount) if amount else AMOUNT_ALL, **options
        )

    def reverse(self, id: str, original: Json, amount: str | None = None) -> Json:
        part = Decimal(amount) if amount else AMOUNT_ALL
        return format_result(self.client.reverse(parse_id(original["id"]), amount=part, id=parse_id(id)))

    def release(self, id: str, original: Json) -> Json:
        return self._post_dependent(self.client.release, id, original)

    def adjust(self, id: str, original: Json, amount: str, **options: int) -> Json:
        return self._post_dependent(self.client.adjust, id, original, Decimal(amount), **options)

    def follow(self, id: str, original: Json, kind: str, flags: list[str], **amounts: str) -> Json:
        """Post a dependent transfer with the options of a payment scheme."""
        options: Json = {flag.lower(): True for flag in flags} | {name: Decimal(text) for name, text in amounts.items()}
        amount = [options.pop("amount")] if "amount" in options else []
        return self._post_dependent(getattr(self.client, kind.lower()), id, original, *amount, **options)

    def _post_dependent(self, method: Any, id: str, original: Json, *amount: Decimal | int, **options: int) -> Json:
        ids = [parse_id(original[name]) for name in ("id", "debit", "credit")]
        return format_result(method(*ids, *amount, ledger=original["ledger"], id=parse_id(id), **options))

    def annotate(self, id: str, original: Json, *, redact: bool = False, **fields: Any) -> Json:
        method = self.client.redact_transfer if redact else self.client.annotate
        result = method(parse_id(original["id"]), id=parse_id(id), **fields)
        return result._asdict() | {"id": str(result.id), "outcome": result.outcome.name}

    def annotation_history(self, id: str) -> Json:
        return {"changes": [format_change(change) for change in self.client.history(parse_id(id)).annotation_changes]}

    def balance(self, account: str, consistency: str = "linearizable") -> Json:
        (balance,) = self.client.balances([parse_id(account)], consistency=Consistency(consistency))
        if balance is None:
            return {"balance": None}
        amounts = {"posted": format_amount(balance.posted), "available": format_amount(balance.available)}
        left_today = format_maximum(balance.debit_allowance and balance.debit_allowance.left_today)
        return {"balance": amounts | {"missing": balance.missing_groups, "left_today": left_today}}

    def unordered_marks(self, account: str) -> Json:
        client, id = self.client, parse_id(account)
        return {
            "balance": client.balance(id).read_at.is_unordered,
            "account": client.account(id).balance.read_at.is_unordered,
            "statement": next(client.statement_pages(id)).is_unordered,
            "search": next(client.transfer_pages(account=id)).is_unordered,
            "accounts": next(client.account_pages()).is_unordered,
            "history": next(client.account_history_pages(id)).is_unordered,
        }

    def balance_at(self, account: str, at: str, basis: str) -> Json:
        past = self.client.balance_at(parse_id(account), datetime.fromisoformat(at), basis=Basis[basis])
        return {"posted": format_amount(past.credits_posted - past.debits_posted)}

    def page(self, account: str, count: int, cursor: str = "", **options: str) -> Json:
        if options["list"] == "search":
            page = next(self.client.transfer_pages(account=parse_id(account), page_transfers=count, cursor=cursor))
            return {"rows": [format_stored(stored) for stored in page], "cursor": page.next_cursor}
        page = next(self.client.statement_pages(parse_id(account), page_entries=count, cursor=cursor))
        return {"rows": [{"id": str(entry.transfer_id)} for entry in page], "cursor": page.next_cursor}

    def entries(self, sources: list[str], count: int, cursor: str | None = None) -> Json:
        with closing(self.client.events(cursor or 0, accounts=[*map(parse_id, sources)], entries=True)) as stream:
            entries = [
                {"id": str(event.id), "cursor": event.cursor, "account": str(event.entry.account)}
                | {"event_id": event.event_id}
                | {"side": event.entry.side.name, "change": format_amount(event.entry.change)}
                for event in islice(stream, count)
            ]
        return {"entries": entries}

    def days(self) -> Json:
        return {"closed": [day.date for day in self.client.days().closed]}

    def close_day(self, date: str) -> Json:
        return self.client.close_day(date)._asdict()

    def book_settings(self) -> Json:
        return asdict(self.client.book_settings())

    def set_chart(self, chart: list[Json]) -> Json:
        return asdict(self.client.set_chart(postingengine.ChartCode(**entry) for entry in chart))

    def lock_period(self, date: str) -> Json:
        return asdict(self.client.lock_period(date))

    def unlock_period(self, date: str) -> Json:
        return asdict(self.client.unlock_period(date))

    def statements(self, key: str, period: str = "") -> Json:
        totals = self.client.totals(ledger="EUR", period=period, with_statements=True, metadata_key=key)
        (statements,) = totals.statements
        lines = [
            asdict(line) | {"amount": format_amount(line.amount), "subtotal": format_amount(line.subtotal)}
            for line in statements.balance_sheet + statements.income_statement
        ]
        values = [format_total(line.total) | {"value": line.name, "code": line.code} for line in totals.metadata_values]
        sums = {name: format_amount(getattr(statements, name)) for name in ("assets", "earlier_result", "result")}
        return sums | {"lines": lines, "values": values}

    def day_report(self, date: str) -> Json:
        report, names = self.client.day_report(date), ("debits", "credits", "closing")
        lines = [
            {"code": line.code} | {name: format_amount(getattr(line, name)) for name in names} for line in report.lines
        ]
        return {"balanced": report.is_balanced, "lines": lines}

    def lookup(self, id: str, account: str = "") -> Json:
        (stored,) = self.client.transfers([parse_id(id)], account=parse_id(account) if account else None)
        return {"transfer": stored and format_stored(stored)}

    def lookup_chain(self, id: str) -> Json:
        try:
            legs = self.client.chain(parse_id(id))
        except NotFound:
            return {"transfers": None}
        return {"transfers": [format_stored(leg) for leg in legs]}

    def amounts_moved(self, id: str) -> Json:
        return {"amounts": list(map(format_amount, amounts_moved(self.client.chain(parse_id(id))).values()))}

    def search(self, account: str | None = None, code: int = 0, since: str = "", **criteria: Any) -> Json:
        criteria |= {"account": parse_id(account)} if account else {}
        if "flags" in criteria:
            criteria["flags"] = parse_flags(criteria["flags"])
        if code:
            criteria = {"codes": [code], "from_time": datetime.fromisoformat(since)}
        return {"transfers": [format_stored(stored) for stored in self.client.find_transfers(**criteria)]}

    def find_accounts(self, **criteria: Any) -> Json:
        criteria["statuses"] = [AccountStatus[name] for name in criteria.get("statuses", ())]
        for bound in criteria.keys() & {"balance_min", "balance_max"}:
            criteria[bound] = int(Decimal(criteria[bound]).scaleb(SCALE))
        accounts = [
            {
                "id": str(state.id),
                "name": state.name,
                "description": state.description,
                "metadata": dict(state.metadata),
                "debit_block": state.debit_block,
                "credit_block": state.credit_block,
                "balance_max": format_maximum(state.balance_max),
                "redacted": state.redacted,
                "owner": state.owner,
            }
            for state in self.client.find_accounts(**criteria)
        ]
        return {"accounts": accounts}

    def account_history(self, account: str, **options: bool) -> Json:
        revisions = [
            {"version": version, "caller": caller, "changed": changed, "debit_block": request.debit_block}
            for version, _, caller, request, changed in self.client.account_history(parse_id(account), **options)
        ]
        return {"revisions": revisions}

    def totals(self, name: str = "", code: int = 0, at: str = "", *, by_code: bool = False, **filters: Any) -> Json:
        time, by = datetime.fromisoformat(at) if at else None, "code" if by_code else "ledger"
        totals = self.client.totals(name=name, codes=[code] if code else [], at=time, by=by, **filters)
        codes = [format_total(line.total) | {"code": line.code} for line in totals.codes]
        return {"ledgers": [format_total(total) for total in totals.ledgers.values()], "codes": codes}

    def statement(self, account: str, **options: bool) -> Json:
        entries = [
            {
                "id": str(entry.transfer_id),
                "side": entry.side.name,
                "reference": entry.reference.text,
                "metadata": dict(entry.metadata),
                "amount": format_amount(entry.amount),
                "balance": format_amount(entry.running_balance),
                "effective_at": format_time(entry.effective_at),
            }
            for entry in self.client.statement(parse_id(account), **options)
        ]
        return {"entries": entries}

    def events(
        self, count: int, account: str = "", cursor: str | None = None, kind: str = "POST", **options: Any
    ) -> Json:
        options |= {"accounts": [parse_id(account)]} if account else {}
        with closing(self.client.events(cursor or 0, kinds=[EventKind[kind]], **options)) as stream:
            events = [
                {
                    "id": str(event.id),
                    "kind": event.kind.name,
                    "amount": format_amount(event.amount),
                    "cursor": event.cursor,
                    "metadata": dict(event.metadata) if kind == "POST" or event.replaces_metadata else None,
                    "new_description": event.new_description,
                    "adjusted_by": format_amount(event.adjusted_by),
                    "controls": format_controls(event.controls or ControlChanges()),
                    "event_id": event.event_id,
                    "description": event.description,
                    "flags": [flag.name for flag in Flag(event.flags)]
                    if kind in ("POST", "RELEASE", "REVERSE")
                    else [],
                    "caller": event.asked_by,
                    "owner": event.owner,
                    "redacted": event.redacted,
                    "original": str(event.followed),
                    "annotation": event.annotation and format_change(event.annotation),
                }
                for event in islice(stream, count)
            ]
        return {"events": events}


def main() -> None:
    with closing(Commands()) as commands:
        for line in sys.stdin:
            print(json.dumps(commands.respond(json.loads(line))), flush=True)


if __name__ == "__main__":
    main()
