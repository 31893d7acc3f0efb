"""A view of one incoming HTTP request.

Starlette's `Request` scans all headers for each lookup, which cost a tenth of the CPU time of a transfer.
"""

from starlette.types import Receive, Scope

from apps.gateway.problems import invalid_field


class IncomingRequest:
    """The ASGI scope of a request, with its headers indexed by name."""

    __slots__ = ("_headers", "receive", "scope")

    def __init__(self, scope: Scope, receive: Receive) -> None:
        self.scope, self.receive = scope, receive
        self._headers: dict[bytes, bytes] = dict(scope["headers"])

    def header(self, name: bytes) -> str | None:
        """Return the header with this lowercase name, or None. Raises `ProblemError` if the header is repeated."""
        value, all_headers = self._headers.get(name), self.scope["headers"]
        if value is None:
            return None
        if len(self._headers) < len(all_headers) and sum(other == name for other, _ in all_headers) > 1:
            raise invalid_field(name.decode().title(), "must appear only once", "FIELD_REPEATED")
        return value.decode("latin-1")
