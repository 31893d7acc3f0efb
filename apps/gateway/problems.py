"""Error responses in the format of RFC 9457, and their derivation from the client's faults and refusals.

The status tells a caller what to do. HTTP libraries retry 429, 503 and 504, so only requests that may succeed later
get those. A refusal is permanent and gets 422.
"""

import re
from collections.abc import Mapping, Sequence
from functools import cache
from typing import Final, NamedTuple

from apps.gateway.outputs import Problem
from operations.common.output import read_member_docstrings
from postingengine import DeadlineExceeded, Fault, NotAdmitted, NotAllowed, NotFound, Outcome, Result
from postingengine.common.spelling import MisspelledField
from postingengine.common.spelling import quote_value as quote_value  # noqa: PLC0414

MEDIA_TYPE: Final = "application/problem+json"
UNKNOWN_OUTCOME_ADVICE: Final = (
    "The outcome is unknown, so the request may have taken effect: resend it with the same id, and it takes effect once"
)


class ProblemType(NamedTuple):
    """The title of one HTTP error status, and what a caller should do about it."""

    title: str
    advice: str


PROBLEM_TYPES: Final = {
    400: ProblemType("Invalid request", "This request moved no money. Correct the field that `field` names."),
    401: ProblemType("Not authenticated", "Send a valid token in the header `Authorization: Bearer TOKEN`."),
    403: ProblemType("Not allowed", "The caller is missing a role, or the request came from another web site."),
    404: ProblemType(
        "Not found", "The account, transfer or path does not exist. The id stays unused, so a retry may take effect."
    ),
    405: ProblemType("Method not allowed", "Use a method from the `Allow` header."),
    409: ProblemType("Id already used", "The id was used with other fields. Look it up before you pay again."),
    413: ProblemType("Request too large", "Send fewer transfers or accounts per request."),
    415: ProblemType("Unsupported media type", "Send the header `Content-Type: application/json`."),
    421: ProblemType("Unknown host name", "Start the gateway with `--host NAME` to accept this name."),
    422: ProblemType("Refused", "This outcome is final, and `code` gives the reason. A new attempt needs a new id."),
    429: ProblemType("Overloaded", "This request had no effect. Resend it later with the same id."),
    431: ProblemType("Headers too large", "Send shorter headers or a shorter URL."),
    500: ProblemType("Internal error", "The gateway failed. Resend the request with the same id."),
    503: ProblemType("Unavailable", "The request may have taken effect. Resend it with the same id."),
    504: ProblemType("Timed out", "The request may have taken effect. Resend it with the same id."),
}
RETRYABLE_STATUSES: Final = frozenset({429, 500, 503, 504})

_FIELD_BY_ENGINE_FIELD: Final = {
    "debit_account": "debit",
    "credit_account": "credit",
    "followed": "original",
    "annotations": "annotation",
    "timeout_s": "expires_after_s",
    "reference_text": "reference",
    "page_token": "cursor",
    "begin": "after",
    "groups": "after",
    "from_time": "from",
    "start_time": "from",
    "to_time": "to",
    "end_time": "to",
    "date": "day",
    "add_balance_limit": "limit",
    "statuses": "status",
    "changed_by": "closed_by",
}
_FIELD_BY_OUTCOME_FRAGMENT: Final = {
    "FOLLOWED": "original",
    "DEBIT_ACCOUNT": "debit",
    "CREDIT_ACCOUNT": "credit",
    "AMOUNT": "amount",
    "EXCEEDED": "amount",
    "FUNDS": "amount",
    "RESERVATION": "original",
    "LEDGER": "ledger",
    "TIMEOUT": "expires_after_s",
    "CODE": "code",
    "EFFECTIVE_AT": "effective_at",
    "DAY_CLOSED": "effective_at",
    "PERIOD_LOCKED": "effective_at",
    "VERSION": "expected_version",
    "BELOW_USE": "overdraft_limit",
    "NOT_EMPTY": "closed",
    "DEBITS_BLOCKED": "debit",
    "CREDITS_BLOCKED": "credit",
    "ID_": "id",
}
"""The request field to which an outcome refers, by a part of the outcome's name. The first match wins."""
_ENGINE_CONSTANT: Final = re.compile(r"\b(POST|RESERVE|COMMIT|RELEASE|REVERSE|ADJUST|LATE)\b")
_PAGE_TOKEN: Final = re.compile(r"\bpage[_ ]token\b")
_EVENT_CURSOR_ADVICE: Final = (
    "the cursor is malformed, belongs to another cluster, or is from before a restore: send the `cursor` of an event "
    "unchanged, or start at a time with `from`"
)
_EXPLANATION_BY_OUTCOME: Final = {
    "FOLLOWED_OF_WRONG_KIND": (
        "The original is of the wrong kind. Only a hold can be committed, released or adjusted, and only a payment "
        "can be reversed. To refund a hold that was committed, use the capture's id, which is the id of the commit."
    ),
}
"""Explanations that replace the client's, because they need the terms of this API."""


class ProblemError(Exception):
    """Ends a request with an error response."""

    def __init__(self, problem: Problem, headers: Mapping[str, str] | None = None) -> None:
        super().__init__(problem.detail)
        self.problem, self.headers = problem, headers or {}


def build_problem(status: int, code: str, detail: str, field: str | None = None) -> Problem:
    """Build the body of an error response."""
    return Problem(
        type=f"/docs#status-{status}",
        title=PROBLEM_TYPES[status].title,
        status=status,
        detail=detail,
        code=code,
        field=field,
        id=None,
        replayed=False,
        retryable=status in RETRYABLE_STATUSES,
        outcome_unknown=False,
    )


def request_error(status: int, code: str, detail: str, field: str | None = None) -> ProblemError:
    """Build the error for a request that the gateway rejects without sending it to the engine."""
    return ProblemError(build_problem(status, code, detail, field))


def invalid_field(field: str, detail: str, code: str = "FIELD_INVALID") -> ProblemError:
    """Build the error for one invalid field. `detail` continues a sentence that starts with the field's name."""
    return request_error(400, code, f"{field} {detail}", field)


def get_problem(error: ProblemError | MisspelledField) -> Problem:
    """Return the problem of an error in a request."""
    return (
        error.problem if isinstance(error, ProblemError) else build_problem(400, error.reason, str(error), error.field)
    )


def locate_in_item(problem: Problem, index: int, items: str = "transfers") -> Problem:
    """Make a problem's field refer to the element at `index` of the request's list `items`."""
    problem.field = f"{items}[{index}].{problem.field}" if problem.field else f"{items}[{index}]"
    return problem


def require_finished(results: Sequence[Result | Fault], items: str) -> None:
    """Raise `ProblemError` if any element of the batch `items` has no outcome yet and must be resent."""
    faults = {index: fault for index, fault in enumerate(results) if isinstance(fault, Fault) and fault.retryable}
    if not faults:
        return
    fault = next((fault for fault in faults.values() if fault.outcome_unknown), faults[min(faults)])
    if len(faults) == len(results):
        raise ProblemError(problem_of_fault(fault))
    # Other elements may have taken effect, so the response must not say that the request had no effect.
    message = (
        f"{len(faults)} of {len(results)} {items} have no outcome yet ({fault.message}), and the others may"
        f" have taken effect: resend the batch with the same ids, and each {items.removesuffix('s')} takes effect once"
    )
    problem = build_problem(503, fault.reason or fault.code.name, message)
    problem.outcome_unknown = True
    raise ProblemError(locate_in_item(problem, min(faults), items))


def problem_of_fault(fault: Fault) -> Problem:
    """Describe a request that has no outcome."""
    detail = fault.message or fault.code.name
    field = _FIELD_BY_ENGINE_FIELD.get(fault.field, fault.field) or None
    if fault.outcome_unknown:
        # This case comes first, because an earlier attempt may have been logged even if the last one was denied.
        status, detail = 504 if isinstance(fault, DeadlineExceeded) else 503, f"{detail}. {UNKNOWN_OUTCOME_ADVICE}"
    elif isinstance(fault, NotAllowed):
        status = 401 if fault.code.name == "UNAUTHENTICATED" else 403
    elif isinstance(fault, NotFound):
        status = 404
    elif fault.retryable:
        status = 429 if isinstance(fault, NotAdmitted) else 504 if isinstance(fault, DeadlineExceeded) else 503
        detail = f"{detail}. This request had no effect: resend it later, with the same id if it has one"
    else:
        status, detail = 400, _EVENT_CURSOR_ADVICE if field == "after" else _use_api_names(detail)
    problem = build_problem(status, fault.reason or fault.code.name, detail, field)
    problem.outcome_unknown = fault.outcome_unknown
    problem.id = str(fault.ids[0]) if fault.ids else None
    return problem


def problem_of_refusal(result: Result) -> Problem:
    """Describe a request that was refused, or whose id was already used with other fields."""
    name = result.outcome.name
    explanation = _outcome_explanations().get(name, "The engine refused the request.")
    if result.conflict:
        advice = "This request had no effect, but the first request with this id may have: look the id up."
    else:
        advice = "This outcome is final: use a new id for a new attempt."
    field = next((field for fragment, field in _FIELD_BY_OUTCOME_FRAGMENT.items() if fragment in name), None)
    problem = build_problem(409 if result.conflict else 422, name, f"{explanation} {advice}", field)
    problem.id, problem.replayed = str(result.id), result.replayed
    return problem


@cache
def _outcome_explanations() -> dict[str, str]:
    docstrings = read_member_docstrings(Outcome)
    return {name: _use_api_names(text) for name, text in docstrings.items()} | _EXPLANATION_BY_OUTCOME


def _use_api_names(text: str) -> str:
    """Replace the names of the gRPC API in one of the engine's messages with the names of this API."""
    text = _PAGE_TOKEN.sub("cursor", text).replace("`followed`", "`original`").replace("start_time", "`from`")
    text = text.replace("end_time", "`to`").replace("filters side and open_holds require", "filter `side` requires")
    return _ENGINE_CONSTANT.sub(lambda constant: f"`{constant[0].lower()}`", text)
