"""Logs each HTTP request with its caller, for the gateway and the console."""

import time
from collections.abc import Awaitable, Callable, MutableMapping
from typing import Any, Final

from engine.process.logs import get_audit_logger

type Scope = MutableMapping[str, Any]
type Send = Callable[[Scope], Awaitable[None]]
type Receive = Callable[[], Awaitable[Scope]]
type Application = Callable[[Scope, Receive, Send], Awaitable[None]]

LOG: Final = get_audit_logger("requests")
LOG_REQUESTS_HELP: Final = "Log each request with its caller, path, status and duration."


def log_requests(application: Application) -> Application:
    """Wrap an ASGI application, which stores the authenticated name in the scope's key `caller`.

    The log has no query and no body, because they can hold texts that a redaction could not remove from a log.
    """

    async def serve(scope: Scope, receive: Receive, send: Send) -> None:
        started_s, is_logged = time.perf_counter(), False
        request = {"method": scope["method"], "path": scope["raw_path"].decode("latin-1")}

        def log(status: int | None) -> None:
            nonlocal is_logged
            is_logged, address = True, (scope.get("client") or [None])[0]
            fields = {"status": status, "caller": scope.get("caller"), "address": address}
            LOG.info("request", extra=request | fields | {"seconds": round(time.perf_counter() - started_s, 6)})

        async def send_logged(message: Scope) -> None:
            if message["type"] == "http.response.start":  # An event stream may never end.
                log(message["status"])
            await send(message)

        try:
            await application(scope, receive, send_logged)
        finally:
            if not is_logged:
                log(None)

    return serve
