"""Removes secrets from the addresses that are logged, printed or stored.

Addresses are not parsed with a URL library, because a password with an unescaped "/", "@" or "," would then be taken
for a host or a path and be shown. If the address is ambiguous, everything that could be a secret is hidden.
"""

import re
from typing import Final
from urllib.parse import unquote

HIDDEN: Final = "***"
_SCHEME: Final = re.compile(r"\W*([a-z][a-z0-9+.-]*)://", re.IGNORECASE)
_WEB_SCHEMES: Final = frozenset({"http", "https", "ws", "wss"})
"""Schemes whose path is hidden too, because many webhook receivers use the path as the credential."""
_NEXT_SERVER: Final = re.compile(r",\s*(?=[a-z]+://)", re.IGNORECASE)
_SECRET_KEYWORD: Final = re.compile(r"(?:password|secret|key)\s*=", re.IGNORECASE)
"""Starts a secret in PostgreSQL's "host=... password=..." form."""
_URL_IN_TEXT: Final = re.compile(r"[a-z][a-z0-9+.-]{0,30}://\S+", re.IGNORECASE)
_USER_OR_QUERY_IN_TEXT: Final = re.compile(r"(?<![^\s/])[^\s/]+(?=@)|(?<=\?)\S+")


def redact_address(address: str) -> str:
    """Return a URL, a list of servers or a connection string without its credentials, query and fragment."""
    scheme = _SCHEME.match(address)
    is_web = scheme is not None and scheme[1].lower() in _WEB_SCHEMES
    tail = re.search("[/?#]" if is_web else "[?#]", address[scheme.end() if scheme else 0 :])
    if tail is None and len(servers := _NEXT_SERVER.split(address)) > 1:
        return ",".join(map(redact_address, servers))
    prefix = scheme[0] if scheme else ""
    rest = address[len(prefix) :]
    host_start = rest.rfind("@") + 1
    visible_end = min((found.end() for found in (tail, _SECRET_KEYWORD.search(rest)) if found), default=len(rest))
    if host_start > visible_end:
        return prefix + HIDDEN
    user = f"{HIDDEN}@" if host_start else ""
    return prefix + user + rest[host_start:visible_end] + (HIDDEN if rest[visible_end:] else "")


def redact_urls(text: str) -> str:
    """Return a message, such as a library's error, with every URL in it redacted."""
    return _URL_IN_TEXT.sub(lambda url: redact_address(url[0]), text)


def redact_address_parts(text: str, address: str) -> str:
    """Return a library's message about `address` without the user part and the query of that address.

    Libraries also quote parts of an address without its scheme, such as "user:password@host" or "/path?key=secret",
    and they may change the percent-encoding.
    """
    rest = address.split("://", 1)[-1]
    user, query = rest.rpartition("@")[0], rest.partition("?")[2]
    # A URL parser ends the host at the first "/", "?" or "#", even if that is inside the password.
    parts = {user, re.split("[/?#]", user)[0], query}
    for part in sorted({*parts, *map(unquote, parts)} - {""}, key=len, reverse=True):
        text = re.sub(rf"(?<!\w){re.escape(part)}(?!\w)", HIDDEN, text)
    return _USER_OR_QUERY_IN_TEXT.sub(HIDDEN, redact_urls(text))
