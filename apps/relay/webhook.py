"""The webhook sink: each event is a signed HTTP request, one after the other, so that they arrive in order."""

import base64
import os
from contextlib import suppress
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from pathlib import Path
from time import monotonic, sleep
from typing import Final

import urllib3
from standardwebhooks import Webhook
from standardwebhooks.webhooks import EmptyWebhookSecretError

from apps.relay.envelope import CONTENT_TYPE, envelope, name_of
from apps.relay.redaction import HIDDEN, redact_address
from apps.relay.runner import Sink, SinkAway, SinkRefuses, say_on_stderr
from apps.relay.state import State, given_up
from engine.exit_codes import EngineStopped, ExitCode
from postingengine import EventBatch

ANSWER_S_MAX: Final = 15.0
REST_S_MAX: Final = 2.0
ANSWER_BYTES_MAX: Final = 4096
"""Of an answer nothing is read but its status; with more than this behind it, or for longer, the connection is left."""
SECRET_BYTES: Final = 32
WRITTEN_S_MAX: Final = 1.0
GONE: Final = 410
"""By which a receiver says that it wants nothing more."""
TOO_LARGE: Final = 413
RETRY_S_MAX: Final = 3600.0
"""Of what a receiver asks for."""
AWAY: Final = frozenset({408, 429, 502, 503, 504})
"""Answers that say nothing of the event: it is sent again until there is another one."""


class Receiver:
    """One address that the operator gave. No redirect is followed, no proxy used."""

    def __init__(self, url: str, secret: str) -> None:
        """Connect when something is sent. Raises `EngineStopped` for what is no address, or no secret."""
        try:
            read = urllib3.util.parse_url(url)
        except urllib3.exceptions.LocationParseError:
            read = urllib3.util.Url()
        if read.scheme not in ("http", "https") or not read.host or read.auth:
            words = "an address for webhooks begins with https: and names a host, but no user"
            raise EngineStopped(ExitCode.USAGE, f"{redact_address(url)!r} cannot be used: {words}")
        try:
            self._signer = Webhook(secret)
        except (EmptyWebhookSecretError, ValueError) as error:
            words = "the secret is not whsec_ and base64: leave its file out to have one made"
            raise EngineStopped(ExitCode.USAGE, words) from error
        self._url, self._request_uri = url, read.request_uri
        self.name = redact_address(url)
        """The URL without its secrets, for messages and the state file."""
        self._pool = urllib3.PoolManager(retries=False, timeout=urllib3.Timeout(total=ANSWER_S_MAX))

    def send(self, id: str, body: bytes) -> None:
        """Return once the receiver took it; raises `SinkAway` if it is away, `SinkRefuses` if it does not want it."""
        now = datetime.now(UTC)
        headers = {
            "content-type": CONTENT_TYPE,
            "user-agent": "posting-engine-relay",
            "webhook-id": id,
            "webhook-timestamp": str(int(now.timestamp())),
            "webhook-signature": self._signer.sign(id, now, body),
        }
        try:
            answer = self._pool.request(
                "POST", self._url, body=body, headers=headers, redirect=False, preload_content=False
            )
        except urllib3.exceptions.HTTPError as error:
            # The error quotes a malformed response, and some servers echo the request line in theirs.
            reason = why(error) if self._request_uri == "/" else why(error).replace(self._request_uri, HIDDEN)
            raise SinkAway(f"{self.name} does not answer: {reason}") from error
        status, is_read = answer.status, False
        retry_after_s = seconds_in(answer.headers.get("retry-after", ""), now)
        with suppress(urllib3.exceptions.HTTPError):  # what it said stands, however the rest ends
            is_read = _has_ended(answer)
        if is_read:
            answer.release_conn()
        else:
            answer.close()
        if status == GONE:
            words = f"{self.name} wants no more events: it answered {GONE}"
            raise EngineStopped(ExitCode.REFUSED, f"{words}, and this one is still to be taken")
        if status in AWAY:
            raise SinkAway(f"{self.name} is away or busy: it answered {status}", retry_after_s)
        if status == TOO_LARGE:  # an event cannot be cut
            advice = f"raise its limit, or its proxy's, above {len(body)} bytes"
            raise SinkRefuses(f"{self.name} answered {status} ({advice})", retry_after_s)
        if not 200 <= status < 300:
            raise SinkRefuses(f"{self.name} answered {status}", retry_after_s)

    def close(self) -> None:
        """Let go of the connections."""
        self._pool.clear()


def seconds_in(retry_after: str, now: datetime) -> float:
    """Return how long a receiver wants to be left alone, by its Retry-After: seconds, or a date. 0 if it says none."""
    try:
        if retry_after.strip().isdecimal():
            asked_s = float(retry_after)
        else:
            asked_s = (parsedate_to_datetime(retry_after) - now).total_seconds() if retry_after else 0.0
    except (TypeError, ValueError):
        return 0.0
    return min(max(asked_s, 0.0), RETRY_S_MAX)


def _has_ended(answer: urllib3.BaseHTTPResponse) -> bool:
    """Read what follows the status; return whether all of it came soon."""
    left, until_s = ANSWER_BYTES_MAX, monotonic() + REST_S_MAX
    while left > 0 and monotonic() < until_s:
        data = answer.read1(left, decode_content=False)
        if not data:
            return True
        left -= len(data)
    return False


class WebhookSink(Sink):
    """Sends events, and keeps the place in a file; what is refused `attempts` times is put aside there."""

    def __init__(self, receiver: Receiver, state: Path, attempts: int, *, begins_elsewhere: bool) -> None:
        """`begins_elsewhere`: than behind the place in the file, if the engine keeps none."""
        self._receiver, self._state, self._attempts = receiver, State(state), attempts
        self._begins_elsewhere = begins_elsewhere
        self._refused = dict[str, int]()
        """How often an event was refused that is still to be taken: of each group one, and either may come first."""

    def open(self) -> str | None:
        """See `Sink`."""
        cursor = self._state.open()
        return None if self._begins_elsewhere else cursor

    def write(self, batch: EventBatch) -> None:
        """See `Sink`."""
        for event in batch:
            id, body, letter = name_of(event, self.cluster), envelope(event, self.cluster), None
            try:
                self._receiver.send(id, body)
            except SinkRefuses as refused:
                self._refused[id] = self._refused.get(id, 0) + 1
                if self._refused[id] < self._attempts:
                    raise SinkRefuses(f"{refused} to event {id}", refused.retry_after_s) from refused
                letter = given_up(id, body, str(refused))
                say_on_stderr(f"event {id} is put aside: `relay dead` lists it, `relay retry` sends it again")
            self._state.keep(event.cursor, letter)
            self._refused.pop(id, None)
            self.taken += 1
            if batch.worked_on is not None:
                batch.worked_on(event)
        self._state.keep(batch.cursor)

    def close(self) -> None:
        """See `Sink`."""
        self._receiver.close()
        self._state.close()


def secret_in(path: Path) -> tuple[str, bool]:
    """Return the secret in a file, and whether it was made just now, for this user's eyes. Raises `EngineStopped`."""
    try:
        if path.exists():
            return _written(path), False
        secret = f"whsec_{base64.b64encode(os.urandom(SECRET_BYTES)).decode()}"
        with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as file:
            file.write(f"{secret}\n")
    except FileExistsError:  # another relay was started at the same time
        return secret_in(path)
    except (OSError, UnicodeDecodeError) as error:
        raise EngineStopped(ExitCode.USAGE, f"the secret in {path} cannot be read or made: {error}") from error
    return secret, True


def _written(path: Path) -> str:
    """Return what a file has, once whoever has just made it wrote that."""
    until_s = monotonic() + WRITTEN_S_MAX
    while not (text := path.read_text().strip()) and monotonic() < until_s:
        sleep(0.01)
    return text


def why(error: Exception) -> str:
    """Return the last words of an error of urllib3, which begin with the object that it is about."""
    return str(error).rpartition(": ")[2] or type(error).__name__
