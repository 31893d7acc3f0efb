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
"""URL schemes whose path is redacted too, because many webhook receivers use the path as the credential."""
_NEXT_SERVER: Final = re.compile(r",\s*(?=[a-z]+://)", re.IGNORECASE)
_SECRET_KEYWORD: Final = re.compile(r"(?:password|secret|key)\s*=", re.IGNORECASE)
"""Matches the keyword that precedes a secret in a PostgreSQL connection string ("host=... password=...")."""
_URL_IN_TEXT: Final = re.compile(r"[a-z][a-z0-9+.-]{0,30}://\S+", re.IGNORECASE)
_USER_OR_QUERY_IN_TEXT: Final = re.compile(r"(?<![^\s/])[^\s/]+(?=@)|(?<=\?)\S+")


def redact_address(address: str) -> str:
    """Return a URL, a list of servers or a connection string without its credentials, query and fragment."""
    scheme = _SCHEME.match(address)
    is_web = scheme is not None and scheme[1].lower() in _WEB_SCHEMES
    suffix_match = re.search("[/?#]" if is_web else "[?#]", address[scheme.end() if scheme else 0 :])
    if suffix_match is None and len(servers := _NEXT_SERVER.split(address)) > 1:
        return ",".join(map(redact_address, servers))
    prefix = scheme[0] if scheme else ""
    after_scheme = address[len(prefix) :]
    host_start = after_scheme.rfind("@") + 1
    visible_end = min(
        (match.end() for match in (suffix_match, _SECRET_KEYWORD.search(after_scheme)) if match),
        default=len(after_scheme),
    )
    if host_start > visible_end:
        return prefix + HIDDEN
    user = f"{HIDDEN}@" if host_start else ""
    return prefix + user + after_scheme[host_start:visible_end] + (HIDDEN if after_scheme[visible_end:] else "")


def redact_urls(text: str) -> str:
    """Return a message, such as a library's error, with every URL in it redacted."""
    return _URL_IN_TEXT.sub(lambda url: redact_address(url[0]), text)


def redact_address_parts(text: str, address: str) -> str:
    """Remove the credentials and query string of `address` from a library's error message about that address.

    Libraries also quote parts of an address without its scheme, such as "user:password@host" or "/path?key=secret", and
    they may change the percent-encoding.
    """
    after_scheme = address.split("://", 1)[-1]
    user, query = after_scheme.rpartition("@")[0], after_scheme.partition("?")[2]
    # A URL parser ends the host at the first "/", "?" or "#", even if that is inside the password.
    secret_parts = {user, re.split("[/?#]", user)[0], query}
    for secret in sorted({*secret_parts, *map(unquote, secret_parts)} - {""}, key=len, reverse=True):
        text = re.sub(rf"(?<!\w){re.escape(secret)}(?!\w)", HIDDEN, text)
    return _USER_OR_QUERY_IN_TEXT.sub(HIDDEN, redact_urls(text))
