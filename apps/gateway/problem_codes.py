"""The codes of the problems that the gateway reports itself. All other codes are the engine's outcomes and faults."""

from typing import Final, NamedTuple


class ProblemCode(NamedTuple):
    """The HTTP status and the meaning of one code."""

    status: int
    meaning: str


PROBLEM_CODES: Final = {
    "HTTP_INVALID": ProblemCode(400, "The request is not valid HTTP/1.1."),
    "JSON_INVALID": ProblemCode(400, "The body is not a JSON object in UTF-8."),
    "QUERY_INVALID": ProblemCode(400, "The query string is not UTF-8, or has too many parameters."),
    "FIELD_INVALID": ProblemCode(400, "A value is empty, malformed or out of range."),
    "FIELD_MISSING": ProblemCode(400, "A required field or parameter is missing."),
    "FIELD_UNKNOWN": ProblemCode(400, "The operation has no such field or parameter."),
    "FIELD_REPEATED": ProblemCode(400, "A field, parameter or header appears more than once."),
    "AMOUNT_INEXACT": ProblemCode(400, "An amount has more decimal places than its ledger."),
    "LEDGER_UNKNOWN": ProblemCode(400, "No ledger has this code."),
    "TOKEN_MISSING": ProblemCode(401, "The request has no bearer token."),
    "TOKEN_INVALID": ProblemCode(401, "The token is not accepted, for the reason that `detail` gives."),
    "ROLE_MISSING": ProblemCode(403, "The caller does not have the role that `detail` names."),
    "ORIGIN_FOREIGN": ProblemCode(403, "The request came from a page of another site."),
    "PATH_UNKNOWN": ProblemCode(404, "The API has no such path."),
    "ACCOUNT_NOT_FOUND": ProblemCode(404, "No account has this id."),
    "TRANSFER_NOT_FOUND": ProblemCode(404, "No transfer with this id is stored."),
    "HOLD_NOT_FOUND": ProblemCode(404, "No hold has this id."),
    "METHOD_NOT_ALLOWED": ProblemCode(405, "The path does not take this method."),
    "BODY_TOO_LARGE": ProblemCode(413, "The body exceeds its size limit."),
    "MEDIA_TYPE_UNSUPPORTED": ProblemCode(415, "The body is not `application/json`."),
    "HOST_UNKNOWN": ProblemCode(421, "The gateway does not accept the name in the `Host` header."),
    "PROPOSAL_REFUSED": ProblemCode(422, "The proposal is approved, but the ledger has refused an item."),
    "OVERLOADED": ProblemCode(429, "Too many requests are in progress."),
    "TOO_MANY_CONNECTIONS": ProblemCode(429, "The gateway has reached its limit of connections."),
    "TOO_MANY_TOKENS": ProblemCode(429, "Too many other tokens are in use or are being checked."),
    "HEADERS_TOO_LARGE": ProblemCode(431, "The URL and headers exceed their size limit."),
    "INTERNAL": ProblemCode(500, "The gateway failed, and its log has the cause."),
    "NOT_READY": ProblemCode(503, "The cluster is not ready to serve, or the chain in the path has no outcome yet."),
    "DEADLINE_EXCEEDED": ProblemCode(504, "The engine did not respond in time."),
}
