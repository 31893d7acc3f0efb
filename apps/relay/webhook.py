"""The webhook sink, which sends each event as a signed HTTP request.

Requests go one at a time, so they arrive in order.
"""

import base64
import os
from contextlib import suppress
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from functools import partial
from pathlib import Path
from time import monotonic, sleep
from typing import Final

import urllib3
from standardwebhooks import Webhook

from apps.relay.runner import EventRejected, Sink, SinkUnavailable, print_relay_status
from apps.relay.state import RelayStateFile, build_dead_letter
from engine.exit_codes import EngineStopped, ExitCode
from engine.host.paths import exists
from engine.host.trust import create_outgoing_context
from engine.redaction import HIDDEN, redact_address
from operations.common.cursor_binding import CursorBinding
from operations.common.envelope import CONTENT_TYPE, format_event_id, hide_envelope_texts
from operations.common.event_stream import get_event_subject, is_redaction
from operations.common.values import id_text
from postingengine import Event, EventBatch

RESPONSE_TIMEOUT_S: Final = 15.0
BODY_DRAIN_TIMEOUT_S: Final = 2.0
RESPONSE_BODY_BYTES_MAX: Final = 4096
"""Limit for draining a response body, which the relay ignores.

A longer or slower body makes the relay close the connection.
"""
SECRET_BYTES: Final = 32
SECRET_BYTES_MIN: Final = 24
"""The shortest signing secret that Standard Webhooks allows."""
SECRET_WRITE_TIMEOUT_S: Final = 1.0
HTTP_GONE: Final = 410
"""The HTTP status with which a receiver tells the relay to stop sending events."""
HTTP_CONTENT_TOO_LARGE: Final = 413
RETRY_AFTER_S_MAX: Final = 3600.0
"""Upper limit for the delay that a receiver can request with Retry-After."""
RETRY_S_MAX: Final = 3 * 24 * 3600.0
"""How long a rejected event is retried by default. Standard Webhooks advises several days."""
UNAVAILABLE_STATUSES: Final = frozenset({408, 429, 502, 503, 504})
"""HTTP statuses that mean the receiver is unavailable, not that it rejects the event.

They are retried without limit.
"""


class WebhookEndpoint:
    """An HTTP client for the operator's webhook URL. It follows no redirects and uses no proxy."""

    def __init__(self, url: str, secret: str) -> None:
        """Validate the URL and signing secret without connecting. Raises `EngineStopped` if either is invalid."""
        try:
            parsed_url = urllib3.util.parse_url(url)
        except urllib3.exceptions.LocationParseError:
            parsed_url = urllib3.util.Url()
        if parsed_url.scheme not in ("http", "https") or not parsed_url.host or parsed_url.auth:
            message = "a webhook URL must start with https: or http:, name a host and contain no user name"
            raise EngineStopped(ExitCode.USAGE, f"{redact_address(url)!r} cannot be used: {message}")
        self._signer = Webhook(_decode_secret(secret))
        self._url, self._request_uri = url, parsed_url.request_uri
        self.target = f"webhook {parsed_url.url}"
        self.name = redact_address(url)
        """The URL without its secrets, for messages and the state file."""
        self._pool = urllib3.PoolManager(
            retries=False, timeout=urllib3.Timeout(total=RESPONSE_TIMEOUT_S), ssl_context=create_outgoing_context()
        )

    def send(self, id: str, body: bytes) -> None:
        """Send one signed event, and return after the receiver has accepted it.

        Raises `SinkUnavailable` if the receiver is unavailable, `EventRejected` if it rejects the event, and
        `EngineStopped` if it responds with 410 Gone.
        """
        now = datetime.now(UTC)
        headers = {
            "content-type": CONTENT_TYPE,
            "user-agent": "posting-engine-relay",
            "webhook-id": id,
            "webhook-timestamp": str(int(now.timestamp())),
            "webhook-signature": self._signer.sign(id, now, body),
        }
        try:
            response = self._pool.request(
                "POST", self._url, body=body, headers=headers, redirect=False, preload_content=False
            )
        except urllib3.exceptions.HTTPError as error:
            # The error quotes a malformed response, and some servers echo the request line in theirs.
            reason = (
                format_http_error(error)
                if self._request_uri == "/"
                else format_http_error(error).replace(self._request_uri, HIDDEN)
            )
            raise SinkUnavailable(
                f"{self.name} is not responding: {reason}; check the webhook's URL and its receiver"
            ) from error
        status, is_drained = response.status, False
        retry_after_s = parse_retry_after(response.headers.get("retry-after", ""), now)
        with suppress(urllib3.exceptions.HTTPError):  # The status counts even if reading the body fails.
            is_drained = _drain_body(response)
        if is_drained:
            response.release_conn()
        else:
            response.close()
        if status == HTTP_GONE:
            message = f"{self.name} accepts no more events: it answered {HTTP_GONE}"
            raise EngineStopped(ExitCode.REFUSED, f"{message}, and the current event was not delivered")
        if status in UNAVAILABLE_STATUSES:
            raise SinkUnavailable(f"{self.name} is unavailable or busy: it answered {status}", retry_after_s)
        if status == HTTP_CONTENT_TOO_LARGE:  # An event cannot be split into smaller requests.
            advice = f"raise the request size limit of the receiver or its proxy above {len(body)} bytes"
            raise EventRejected(f"{self.name} answered {status} ({advice})", retry_after_s)
        if not 200 <= status < 300:
            raise EventRejected(f"{self.name} answered {status}", retry_after_s)

    def open(self) -> None:
        """Do nothing, because each request connects if necessary."""

    def publish(self, id: str, _key: str, _kind: str, body: bytes, /) -> None:
        """Send one message like `send`."""
        self.send(id, body)

    def close(self) -> None:
        """Close the pooled connections."""
        self._pool.clear()


def _decode_secret(secret: str) -> bytes:
    """Return the key in a signing secret, as the receiver's library decodes it. Raises `EngineStopped`."""
    advice = "remove the secret file to have a new secret generated, and give that secret to the receiver"
    try:
        key = base64.b64decode(f"{secret.removeprefix('whsec_')}==")
    except ValueError as error:
        raise EngineStopped(ExitCode.USAGE, f"the secret must be whsec_ followed by base64: {advice}") from error
    if len(key) < SECRET_BYTES_MIN:
        problem = f"the secret must be whsec_ followed by base64 of at least {SECRET_BYTES_MIN} bytes; got {len(key)}"
        raise EngineStopped(ExitCode.USAGE, f"{problem}: {advice}")
    return key


def parse_retry_after(retry_after: str, now: datetime) -> float:
    """Return the delay in seconds from a Retry-After header, which holds seconds or a date.

    Return 0 if it is absent or invalid.
    """
    try:
        if retry_after.strip().isdecimal():
            delay_s = float(retry_after)
        else:
            delay_s = (parsedate_to_datetime(retry_after) - now).total_seconds() if retry_after else 0.0
    except TypeError, ValueError:
        return 0.0
    return min(max(delay_s, 0.0), RETRY_AFTER_S_MAX)


def _drain_body(response: urllib3.BaseHTTPResponse) -> bool:
    """Read and discard the response body. Return whether it ended within the size and time limits."""
    bytes_left, deadline_s = RESPONSE_BODY_BYTES_MAX, monotonic() + BODY_DRAIN_TIMEOUT_S
    while bytes_left > 0 and monotonic() < deadline_s:
        data = response.read1(bytes_left, decode_content=False)
        if not data:
            return True
        bytes_left -= len(data)
    return False


class WebhookSink(Sink):
    """Sends events to a webhook and saves the cursor in a state file.

    An event that is rejected `attempts` times, or by default for `RETRY_S_MAX`, becomes a dead letter. An entry never
    does, because its consumer drops an entry that arrives after a later one.
    """

    def __init__(
        self, receiver: WebhookEndpoint, state: Path, attempts: int | None, *, ignore_saved_cursor: bool
    ) -> None:
        """Store the webhook's settings without opening the state file.

        With `ignore_saved_cursor`, the cursor in the state file does not decide where the relay starts.
        """
        self._receiver, self._state, self._attempts = receiver, RelayStateFile(state), attempts
        self._ignore_saved_cursor, self.target = ignore_saved_cursor, receiver.target
        self.dead_letter_count = 0
        self._last_ids = dict[int, str]()
        """The last handled id of each group, because a retry of an event's second entry repeats its first entry."""
        self._rejections = dict[str, tuple[int, float]]()
        """How often the webhook has rejected each undelivered event, and the monotonic time of the first rejection.

        There is at most one such event per group, and any of them may be redelivered first.
        """

    def open(self) -> str | None:
        """Open the state file, and return its cursor unless the saved cursor is ignored."""
        cursor = self._state.open(self.target)
        return None if self._ignore_saved_cursor else cursor

    def bind(self, binding: CursorBinding) -> None:
        """Check and store the URL and the filter of the state file."""
        self._state.bind(binding)
        self.limits_attempts = self._attempts is not None and not binding.event_filter.get("entries")

    def write(self, batch: EventBatch) -> None:
        """Send each event of the batch, and save the cursor after each one."""
        for event in batch:
            id, body, letter = format_event_id(event, self.source.cluster_id), self.source.encode(event), None
            if id == self._last_ids.get(event.group):
                continue
            if is_redaction(event):  # Otherwise `relay retry` would deliver the texts after their redaction.
                subject = id_text(get_event_subject(event))
                self._state.rewrite_dead_letters(subject, partial(hide_envelope_texts, redaction=event))
            try:
                self._receiver.send(id, body)
            except EventRejected as rejection:
                if self._count_rejection(id, event):
                    raise EventRejected(f"{rejection} to event {id}", rejection.retry_after_s) from rejection
                letter = build_dead_letter(id, body, str(rejection))
                self.dead_letter_count += 1
                print_relay_status(
                    f"event {id} is now a dead letter: `relay dead` lists it, and `relay retry` sends it again"
                )
            self._state.save(event.cursor, letter)
            self._last_ids[event.group], self.stored_cursor = id, event.cursor
            self._rejections.pop(id, None)
            self.delivered_count += 1
            if batch.worked_on is not None:
                batch.worked_on(event)
        self._state.save(batch.cursor)
        self.stored_cursor = batch.cursor

    def count_dead_letters(self) -> int:
        """Count the dead letters in the state file, from which `relay retry` may have removed some."""
        return self._state.count_dead_letters()

    def _count_rejection(self, id: str, event: Event) -> bool:
        """Record that the receiver has rejected an event, and return whether the event must be retried."""
        count, since_s = self._rejections.get(id, (0, monotonic()))
        self._rejections[id] = count + 1, since_s
        if event.entry is not None:
            return True
        return monotonic() - since_s < RETRY_S_MAX if self._attempts is None else count + 1 < self._attempts

    def close(self) -> None:
        """Close the connections and the state file."""
        self._receiver.close()
        self._state.close()


def load_or_create_secret(path: Path) -> tuple[str, bool]:
    """Return the signing secret in `path` and whether it was just generated. Raises `EngineStopped`.

    A missing file is created with a new secret, readable only by the current user.
    """
    try:
        if exists(path):
            return _read_secret(path), False
        secret = f"whsec_{base64.b64encode(os.urandom(SECRET_BYTES)).decode()}"
        with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as file:
            file.write(f"{secret}\n")
    except FileExistsError:  # Another relay created the file at the same time.
        return load_or_create_secret(path)
    except (OSError, UnicodeDecodeError) as error:
        raise EngineStopped(
            ExitCode.USAGE,
            f"cannot read or create the secret in {path}: {error}; check the file's path and permissions",
        ) from error
    return secret, True


def _read_secret(path: Path) -> str:
    """Return the secret in a file.

    If the file is empty, wait briefly, because another relay may have just created it.
    """
    deadline_s = monotonic() + SECRET_WRITE_TIMEOUT_S
    while not (text := path.read_text().strip()) and monotonic() < deadline_s:
        sleep(0.01)
    return text


def format_http_error(error: Exception) -> str:
    """Return the last part of a urllib3 error message, without the description of the connection object."""
    return str(error).rpartition(": ")[2] or type(error).__name__
