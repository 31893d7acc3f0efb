"""Keeps web pages of other sites away from a gateway that requires no tokens.

Such a gateway trusts whoever reaches its port, and a browser on the same machine reaches it for any page. Three checks
close that path:

1. `Host` must be an IP address or a configured name. Otherwise a site could point its own name at the gateway (DNS
   rebinding) and count as the same origin.
2. `Origin`, which browsers add to requests from other sites, must be the gateway's own.
3. A body must be `application/json` (see `decoding`), which browsers do not send to another site without permission.
"""

from collections.abc import Collection
from functools import lru_cache
from ipaddress import ip_address
from typing import Final

from apps.gateway.incoming import IncomingRequest
from apps.gateway.problems import quote_value, request_error

CACHED_HOSTS_MAX: Final = 64


class BrowserGuard:
    """Checks the `Host` and `Origin` headers of requests."""

    def __init__(self, host_names: Collection[str]) -> None:
        """Accept `host_names` in addition to `localhost` and all IP addresses."""
        self._host_names = frozenset({"localhost", *(name.lower() for name in host_names)})

    def check(self, request: IncomingRequest) -> None:
        """Raise `ProblemError` if the request may come from a page of another site."""
        host = request.header(b"host") or ""
        if not _is_accepted(host, self._host_names):
            message = f"the gateway does not accept the host {quote_value(host)}: start it with --host NAME"
            raise request_error(421, "HOST_UNKNOWN", message, "Host")
        origin = request.header(b"origin")
        if origin is not None and origin.partition("://")[2].lower() != host.lower():
            message = (
                "the gateway does not accept requests from web pages of other sites; got the origin "
                f"{quote_value(origin)}"
            )
            raise request_error(403, "ORIGIN_FOREIGN", message, "Origin")


@lru_cache(CACHED_HOSTS_MAX)
def _is_accepted(host: str, host_names: frozenset[str]) -> bool:
    name = host[1:].partition("]")[0] if host.startswith("[") else host.partition(":")[0]
    try:
        ip_address(name)
    except ValueError:
        return name.lower() in host_names
    return True
