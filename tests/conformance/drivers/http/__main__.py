"""Runs conformance commands as plain HTTP requests. `connect` starts a gateway for the given routers."""

import json
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from datetime import datetime
from http import HTTPStatus
from http.client import HTTPConnection, HTTPResponse
from itertools import islice
from typing import Any, Final
from urllib.parse import quote, urlencode

Json = dict[str, Any]

WAIT_S_MAX: Final = 90.0
POLL_INTERVAL_S: Final = 0.05
PATH_BY_ACTION: Final = {
    "commit": "commit",
    "release": "release",
    "partial_release": "release",
    "adjust": "adjust",
    "refund": "refunds",
}
START_OF_JOURNAL: Final = "1970-01-01T00:00:00Z"


class ProblemResponse(Exception):
    """An error response, with its RFC 9457 body."""

    def __init__(self, problem: Json) -> None:
        super().__init__(problem)
        self.problem = problem


def problem_to_response(problem: Json) -> Json:
    """Convert a refusal or conflict to a result, and any other problem to an error."""
    if problem["status"] in (HTTPStatus.CONFLICT, HTTPStatus.UNPROCESSABLE_ENTITY) and "replayed" in problem:
        return {"id": problem["id"], "outcome": problem["code"], "replayed": problem["replayed"]}
    if problem["status"] in (HTTPStatus.SERVICE_UNAVAILABLE, HTTPStatus.GATEWAY_TIMEOUT) and problem["outcome_unknown"]:
        return {"error": "unknown_outcome", "message": str(problem), "ids": [problem["id"]]}
    return {"error": "invalid" if problem["status"] == HTTPStatus.BAD_REQUEST else "failed", "message": str(problem)}


def add_moved(fields: Json) -> Json:
    """Give a receipt's amount the name that the scenarios use."""
    return fields | {"moved": fields["amount"]} if "debit_balance" in fields and "outcome" in fields else fields


def format_time(text: str) -> str:
    return f"{datetime.fromisoformat(text):%Y-%m-%dT%H:%M:%SZ}"


def format_stored(transfer: Json) -> Json:
    fields = transfer | {"kind": transfer["kind"].upper(), "moved": transfer["amount"]}
    fields["description"] = transfer["description"] or ""
    hold = transfer["hold"]
    if hold is None:
        return fields
    expires_at = hold["expires_at"] and format_time(hold["expires_at"])
    return fields | hold | {"state": hold["state"].upper(), "expires_at": expires_at}


def route_payment(payment: Json) -> tuple[str, Json]:
    """Return the path and the body of the request that stands for a payment."""
    body = payment | {"flags": [flag.removeprefix("TRANSFER_FLAG_").lower() for flag in payment.get("flags", ())]}
    (name,) = body.keys() & {"pay", *PATH_BY_ACTION}
    action = body.pop(name)
    return "payments" if name == "pay" else f"payments/{action.pop('payment')}/{PATH_BY_ACTION[name]}", body | action


def format_kinds(items: list[Json]) -> list[Json]:
    return [item | {"kind": item["kind"].upper()} for item in items]


def format_entry(entry: Json) -> Json:
    return {
        "id": entry["transfer"],
        "side": entry["side"].upper(),
        "reference": entry["reference"],
        "metadata": entry["metadata"],
        "amount": entry["amount"],
        "balance": entry["running_balance"],
        "effective_at": format_time(entry["effective_at"]),
    }


def format_controls(event: Json) -> Json:
    """Convert an event's controls. The gateway omits an unchanged control, and gives a removed control as null."""
    controls, removed = event["controls"] or {}, {"debit_block": "", "credit_block": "", "balance_max": "none"}
    changes = {name: (controls[name] or text) if name in controls else None for name, text in removed.items()}
    return changes | {"no_overdraft": event["limit"] == "debits", "redacted": controls.get("redacted", False)}


def parse_events(stream: HTTPResponse) -> Iterator[Json]:
    """Yield the data of each server-sent event, with the event's `id` line as its cursor."""
    fields: dict[str, str] = {}
    for line in stream:
        if line.strip():
            name, _, value = line.decode().partition(":")
            fields[name] = value.strip()
            continue
        if "data" in fields:
            event = json.loads(fields["data"])
            event |= {"flags": [flag.upper() for flag in event["flags"]], "description": event["description"] or ""}
            event["owner"] = event["owner"] or ""
            yield event | {"kind": event["kind"].upper(), "cursor": fields["id"], "controls": format_controls(event)}
        fields = {}


class Commands:
    """One public method per command, which takes the command's fields as arguments."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._gateway: subprocess.Popen[bytes] | None = None

    def respond(self, command: Json) -> Json:
        if day_max := command.pop("day_max", None):
            command["debit_limits"] = {"day_max": day_max}
        try:
            return getattr(self, command.pop("op"))(**command)
        except ProblemResponse as error:
            return problem_to_response(error.problem)

    def together(self, commands: list[Json]) -> Json:
        with ThreadPoolExecutor(len(commands)) as callers:
            return {"responses": list(callers.map(self.respond, commands))}

    def close(self) -> None:
        if self._gateway is not None:
            self._gateway.kill()
            self._gateway.wait()

    def connect(self, servers: list[str], timeout_ms: int, fail_fast: bool = False) -> Json:
        self._headers = {"Fail-Fast": "true"} if fail_fast else {}
        self.close()
        options = ["--server", ",".join(servers), "--listen", self._address, "--deadline", str(timeout_ms / 1000)]
        command = [sys.executable, "-m", "cli", "gateway", *options]
        self._gateway = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=sys.stderr)
        deadline_s = time.monotonic() + WAIT_S_MAX
        while self._gateway.poll() is None and time.monotonic() < deadline_s:
            with suppress(ConnectionError, ProblemResponse), self._open("/readyz"):
                return {}
            time.sleep(POLL_INTERVAL_S)
        raise RuntimeError("the gateway did not become ready")

    def create_account(self, id: str, ledger: str, *, no_overdraft: bool, **fields: object) -> Json:
        limit = {"limit": "debits"} if no_overdraft else {}
        return self._call("/v1/accounts", {"id": id, "ledger": ledger, **limit, **fields})

    def update_account(self, account: str, **fields: object) -> Json:
        path = f"/v1/accounts/{quote(account, safe='')}"
        state = self._call(path)
        removals = {"debit_block": "", "credit_block": "", "balance_max": "none"}
        removed = [name for name, removal in removals.items() if fields.get(name) == removal]
        fields = {name: value for name, value in fields.items() if name not in removed}
        if fields.get("debit_limits") == {"day_max": "none"}:
            del fields["debit_limits"]
            removed.append("debit_limits.day_max")
        fields |= {"limit": "debits"} if fields.pop("no_overdraft", False) else {}
        return self._call(
            f"{path}/updates",
            {"expected_version": state["version"], "closed": state["closed"], "remove": removed, **fields},
        )

    def post(self, transfer: Json) -> Json:
        return self._call("/v1/transfers", transfer | {"flags": [flag.lower() for flag in transfer.get("flags", ())]})

    def reserve(self, transfer: Json) -> Json:
        return self._call("/v1/holds", transfer)

    def batch(self, transfers: list[Json], **options: bool) -> Json:
        items = self._call("/v1/batches", {"transfers": transfers, **options})["results"]
        return {"results": [item["transfer"] or problem_to_response(item["problem"]) for item in items]}

    def chain(self, transfers: list[Json]) -> Json:
        try:
            return {"results": self._call("/v1/chains", {"transfers": transfers})["transfers"]}
        except ProblemResponse as error:
            refusal = problem_to_response(error.problem)
            if "error" in refusal:
                raise
        # The gateway reports only the refused leg, which implies the outcome of the others.
        others = refusal | {"outcome": "CHAIN_FAILED"}
        return {"results": [refusal if leg["id"] == refusal["id"] else others | {"id": leg["id"]} for leg in transfers]}

    def post_payment(self, payment: Json, *, dry_run: bool = False, **options: bool) -> Json:
        path, body = route_payment(payment)
        if dry_run:
            result = self._call(f"/v1/dry-runs/{path}", body)
            fields = {"replayed": result["is_retry"], "legs": format_kinds(result["transfers"])}
            return result | fields
        try:
            receipt = self._call(f"/v1/{path}", body | options)
        except ProblemResponse as error:
            return problem_to_response(error.problem) | {"id": payment["id"]}
        return receipt | {"legs": format_kinds(receipt["transfers"])}

    def get_payment(self, id: str) -> Json:
        payment = self._call(f"/v1/payments/{quote(id, safe='')}")
        lists = {"legs": format_kinds(payment["transfers"]), "changes": format_kinds(payment["changes"])}
        return payment | lists | {"status": payment["status"].upper()}

    def post_from(self, transfer: Json, **fields: object) -> Json:
        del transfer["debit"]
        return {"results": self._call("/v1/payments", transfer | fields)["transfers"]}

    def reserve_from(self, transfer: Json, **fields: object) -> Json:
        return self.post_from(transfer, **fields, kind="reserve")

    def post_to(self, transfer: Json, **fields: object) -> Json:
        del transfer["credit"]
        return {"results": self._call("/v1/allocations", transfer | fields)["transfers"]}

    def post_if(self, conditions: list[Json], transfers: list[Json]) -> Json:
        if len(transfers) == 1:
            return {"results": [self._call("/v1/transfers", transfers[0] | {"conditions": conditions})]}
        return {"results": self._call("/v1/chains", {"transfers": transfers, "conditions": conditions})["transfers"]}

    def commit_from(self, hold: str, **fields: object) -> Json:
        return {"results": self._call(f"/v1/payments/{quote(hold, safe='')}/commit", fields)["transfers"]}

    def release_from(self, hold: str, **fields: object) -> Json:
        return {"results": self._call(f"/v1/payments/{quote(hold, safe='')}/release", fields)["transfers"]}

    def split(self, **fields: object) -> Json:
        return {"results": self._call("/v1/splits", fields)["transfers"]}

    def refund(self, leg: str, **fields: object) -> Json:
        fields.pop("finds_attempt", None)  # The gateway always looks for an earlier attempt.
        return {"results": self._call(f"/v1/transfers/{quote(leg, safe='')}/refunds", fields)["transfers"]}

    def commit(self, original: Json, **fields: str) -> Json:
        return self._call(f"/v1/holds/{quote(original['id'], safe='')}/commit", fields)

    def release(self, original: Json, **fields: str) -> Json:
        return self._call(f"/v1/holds/{quote(original['id'], safe='')}/release", fields)

    def adjust(self, original: Json, **fields: object) -> Json:
        return self._call(f"/v1/holds/{quote(original['id'], safe='')}/adjust", fields)

    def reverse(self, original: Json, **fields: str) -> Json:
        return self._call(f"/v1/transfers/{quote(original['id'], safe='')}/reversals", fields)

    def follow(self, original: Json, kind: str, flags: list[str], **fields: object) -> Json:
        fields |= {name: original[name] for name in ("debit", "credit", "ledger")}
        return getattr(self, kind.lower())(original, flags=[flag.lower() for flag in flags], **fields)

    def annotate(self, original: Json, *, redact: bool = False, **fields: object) -> Json:
        path = f"/v1/transfers/{quote(original['id'], safe='')}/{'redaction' if redact else 'annotations'}"
        return self._call(path, fields) | {"outcome": "APPLIED"}  # Any other outcome is a problem response.

    def annotation_history(self, id: str) -> Json:
        return {"changes": self._call(f"/v1/transfers/{quote(id, safe='')}/history")["annotation_changes"]}

    def balance(self, account: str, **options: str) -> Json:
        state = self._find(f"/v1/accounts/{quote(account, safe='')}?{urlencode(options)}")
        if state is None:
            return {"balance": None}
        missing = state.get("staleness", {}).get("missing_groups")
        return {"balance": state | (state["debit_limits"] or {}) | {"posted": state["balance"], "missing": missing}}

    def unordered_marks(self, account: str) -> Json:
        paths = {
            "balance": f"accounts/{account}/balance?at=2020-01-01T00:00:00Z",
            "account": f"accounts/{account}",
            "statement": f"accounts/{account}/statement",
            "search": f"transfers?account={account}",
            "accounts": "accounts",
            "history": f"accounts/{account}/history",
        }
        marks = {name: self._call(f"/v1/{path}").get("is_unordered") for name, path in paths.items()}
        assert False not in marks.values(), "the mark must be true or absent"
        return {name: bool(mark) for name, mark in marks.items()}

    def balance_at(self, account: str, at: str, basis: str) -> Json:
        return {"posted": self._call(f"/v1/accounts/{account}/balance?at={at}&basis={basis.lower()}")["balance"]}

    def page(self, account: str, count: int, **options: str) -> Json:
        is_search = options.pop("list") == "search"
        path = f"/v1/transfers?account={account}&" if is_search else f"/v1/accounts/{account}/statement?"
        page = self._call(path + urlencode(options | {"limit": count}))
        return {
            "rows": list(map(format_stored if is_search else format_entry, page["data"])),
            "cursor": page["next_cursor"] or "",
        }

    def entries(self, sources: list[str], count: int, cursor: str | None = None) -> Json:
        query = urlencode({"account": sources, "entries": "true", "from": START_OF_JOURNAL}, doseq=True)
        with self._open(f"/v1/events?{query}", headers={"Last-Event-ID": cursor} if cursor else None) as stream:
            entries = [event | event["entry"] for event in islice(parse_events(stream), count)]
        return {"entries": [entry | {"side": entry["side"].upper()} for entry in entries]}

    def days(self) -> Json:
        return {"closed": [day["date"] for day in self._call("/v1/days")["closed"]]}

    def close_day(self, date: str) -> Json:
        return self._call(f"/v1/days/{date}/close", {})

    def book_settings(self) -> Json:
        return self._call("/v1/books")

    def set_chart(self, chart: list[Json]) -> Json:
        return self._call("/v1/books/chart", {"chart": chart})

    def lock_period(self, date: str) -> Json:
        return self._call("/v1/books/lock", {"date": date})

    def unlock_period(self, date: str) -> Json:
        return self._call("/v1/books/unlock", {"date": date})

    def statements(self, key: str, **period: str) -> Json:
        totals = self._call(f"/v1/totals?with_statements=true&{urlencode({'metadata_key': key} | period)}")
        (statements,) = totals["statements"]
        lines = statements["balance_sheet"] + statements["income_statement"]
        return statements | {"lines": lines, "values": totals["metadata_values"]}

    def day_report(self, date: str) -> Json:
        report = self._call(f"/v1/days/{date}/report")
        return report | {"lines": report["trial_balance"]}

    def lookup(self, id: str, account: str = "") -> Json:
        found = self._find(f"/v1/transfers/{quote(id, safe='')}" + (account and f"?account={account}"))
        return {"transfer": found and format_stored(found)}

    def lookup_chain(self, id: str) -> Json:
        found = self._find(f"/v1/transfers/{quote(id, safe='')}/chain")
        return {"transfers": found and [format_stored(leg) for leg in found["transfers"]]}

    def amounts_moved(self, id: str) -> Json:
        return {"amounts": list(self._call(f"/v1/transfers/{quote(id, safe='')}/chain")["moved"].values())}

    def search(self, since: str = "", **criteria: Any) -> Json:
        criteria["annotation"] = ["=".join(pair) for pair in criteria.pop("annotations", {}).items()]
        criteria["flag"] = [flag.lower() for flag in criteria.pop("flags", ())]
        criteria["owner"] = criteria.pop("owners", ())
        criteria |= {"from": since} if since else {}
        return {"transfers": [format_stored(item) for item in self._list("/v1/transfers", criteria)]}

    def find_accounts(self, **criteria: object) -> Json:
        criteria["status"] = [name.lower() for name in criteria.pop("statuses", ())]
        criteria["owner"] = criteria.pop("owners", ())
        texts = ("name", "debit_block", "credit_block", "owner")
        accounts = self._list("/v1/accounts", criteria)
        return {"accounts": [account | {name: account[name] or "" for name in texts} for account in accounts]}

    def account_history(self, account: str, **options: bool) -> Json:
        revisions = list(self._list(f"/v1/accounts/{quote(account, safe='')}/history", options))
        for revision in revisions:
            changes = revision["changes"]
            revision["changed"] = list(changes) if revision["kind"] == "update_account" else []
            revision["debit_block"] = (changes["debit_block"] or "") if "debit_block" in changes else None
        return {"revisions": revisions}

    def totals(self, *, by_code: bool = False, **criteria: object) -> Json:
        criteria |= {"by": "code" if by_code else "ledger", "owner": criteria.pop("owners", ())}
        return self._call(f"/v1/totals?{urlencode(criteria, doseq=True)}")

    def statement(self, account: str, **options: bool) -> Json:
        entries = self._list(f"/v1/accounts/{quote(account, safe='')}/statement", options)
        return {"entries": [format_entry(entry) for entry in entries]}

    def events(self, count: int, cursor: str | None = None, kind: str = "POST", **filters: Any) -> Json:
        filters["owner"] = filters.pop("owners", ())
        # A browser resumes by repeating the original request with this header.
        query = urlencode(filters | {"kind": kind.lower(), "from": START_OF_JOURNAL}, doseq=True)
        with self._open(f"/v1/events?{query}", headers={"Last-Event-ID": cursor} if cursor else None) as stream:
            return {"events": list(islice(parse_events(stream), count))}

    @contextmanager
    def _open(self, path: str, body: Json | None = None, headers: Json | None = None) -> Iterator[HTTPResponse]:
        """Send a POST if there is a body, and otherwise a GET. Raise `ProblemResponse` for an error status."""
        with closing(HTTPConnection(self._address, timeout=WAIT_S_MAX)) as connection:
            if body is None:
                connection.request("GET", path, headers=self._headers | (headers or {}))
            else:
                connection.request("POST", path, json.dumps(body), self._headers | {"Content-Type": "application/json"})
            with connection.getresponse() as response:
                if response.status >= HTTPStatus.BAD_REQUEST:
                    raise ProblemResponse(json.load(response) | {"status": response.status})
                yield response

    def _call(self, path: str, body: Json | None = None) -> Json:
        with self._open(path, body) as response:
            return json.load(response, object_hook=add_moved)

    def _find(self, path: str) -> Json | None:
        try:
            return self._call(path)
        except ProblemResponse as error:
            if error.problem["status"] == HTTPStatus.NOT_FOUND:
                return None
            raise

    def _list(self, path: str, query: Json) -> Iterator[Json]:
        query = query | {"metadata": ["=".join(pair) for pair in query.get("metadata", {}).items()]}
        while True:
            page = self._call(f"{path}?{urlencode(query, doseq=True)}")
            yield from page["data"]
            if not page["has_more"]:
                return
            query = query | {"cursor": page["next_cursor"]}


def main() -> None:
    with closing(Commands(sys.argv[1])) as commands:
        for line in sys.stdin:
            print(json.dumps(commands.respond(json.loads(line))), flush=True)


if __name__ == "__main__":
    main()
