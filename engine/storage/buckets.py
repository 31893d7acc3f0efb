"""Connects to an S3-compatible bucket for cold history or an archive, and turns its failures into `OSError`."""

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Final

from engine.config import S3_SCHEME, ColdHistoryConfig
from engine.exit_codes import EngineStopped, ExitCode, require

if TYPE_CHECKING:
    from obstore.store import ClientConfig, S3Store

OBJECT_TIMEOUT_S: Final = 60.0
"""Timeout for writing or reading a whole object."""
ENDPOINT_VARIABLE: Final = "AWS_ENDPOINT_URL_S3"
AUTHORITY_VARIABLE: Final = "AWS_CA_BUNDLE"
_CREDENTIAL_VARIABLES: Final = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
_ERROR_CODE: Final = re.compile(r"<Code>(\w+)</Code>")
# The library names the status, and the cause of a failed connection, only in the text of its errors.
_STATUS: Final = re.compile(r"status code: (\d{3})")
_CONNECTION_FAILURE: Final = "HTTP error: "
_CONNECTION_CAUSE: Final = re.compile(r'message: "([^"]+)"|(dns error|TimedOut)')
_CERTIFICATE_PROBLEM: Final = re.compile(r"InvalidCertificate\(\s*(?:Other\(\s*OtherError\(\s*)?(\w+)")
_LIMITS_BY_TEXT: Final = {
    "InvalidContentType": "the server does not use TLS on this port: correct the endpoint",
    "non-partial response": "the server does not support range requests: use another server",
    "ETag Header missing": "the server sends no ETag, which conditional writes need: use another server",
    "status code: 501": (
        "the server does not implement this request: use a server that supports range requests, SHA-256 checksums "
        "and, for an archive, conditional writes (If-Match and If-None-Match)"
    ),
}


class RangePastEnd(OSError):
    """Raised if an object ends before the requested range starts."""


class BucketUnavailable(OSError):
    """Raised for a failure that a later attempt may not have, such as throttling. A write may have taken effect."""


class BucketUnresponsive(BucketUnavailable):
    """Raised if a request got no complete response."""


class BucketUnsuitable(OSError):
    """Raised if a server is not trusted or is missing a feature. The message gives the cause and the next step."""


_ERRORS_BY_CODE: Final = {
    "AccessDenied": PermissionError,
    "InvalidRange": RangePastEnd,
    "NoSuchBucket": OSError,
    "RequestTimeout": BucketUnavailable,
}
"""The exceptions for S3's error codes. A missing bucket is an outage, like a folder that is not mounted."""
_ERRORS_BY_STATUS: Final = {412: FileExistsError, **dict.fromkeys((408, 409, 429, *range(500, 600)), BucketUnavailable)}
"""The exceptions for other responses. With 409, S3 requests a retry of a write that has overlapped with another."""


def find_error_code(error: BaseException | None) -> str:
    """Return the code with which an S3 server has refused a request, or an empty string."""
    code = _ERROR_CODE.search(str(error))
    return code[1] if code else ""


def connect_bucket(config: ColdHistoryConfig, purpose: str, retries_max: int = 0) -> S3Store:
    """Set up a client without connecting. Raises `EngineStopped`, whose message starts with `purpose`.

    The client repeats a failed request `retries_max` times at once. Commands use `BucketRetries` instead.
    """
    from obstore.store import S3Store  # noqa: PLC0415 - processes without a bucket need not load the library

    key_id, secret = (_read_credential(variable, purpose) for variable in _CREDENTIAL_VARIABLES)
    require(
        bool(key_id and secret),
        ExitCode.CONFIG_INVALID,
        f"{purpose}: {config.location} needs credentials: set {' and '.join(_CREDENTIAL_VARIABLES)}",
    )
    token = _read_credential("AWS_SESSION_TOKEN", purpose) or _read_credential("AWS_TOKEN", purpose)
    bucket, _, prefix = config.location.removeprefix(S3_SCHEME).partition("/")
    options: ClientConfig = {"allow_http": True, "timeout": timedelta(seconds=OBJECT_TIMEOUT_S)}
    if authority_path := os.environ.get(AUTHORITY_VARIABLE):
        options["root_certificate"] = _read_authority(Path(authority_path), purpose)
    try:
        with translate_bucket_errors():
            # The library takes every omitted option from the environment. All options that form an object's URL are
            # therefore given, because backups and standbys record only the place that `config` names.
            return S3Store(
                bucket,
                prefix=prefix.strip("/") or None,
                config={"session_token": token} if token else None,
                access_key_id=key_id,
                secret_access_key=secret,
                skip_signature=False,
                region=config.region,
                endpoint=str(config.endpoint),
                aws_endpoint_url_s3=str(config.endpoint),
                virtual_hosted_style_request=False,
                s3_express=False,
                conditional_put="etag",
                disable_bulk_delete=True,  # Not every server has that request.
                checksum_algorithm="SHA256",  # Object Lock rejects an upload without a checksum.
                client_options=options,
                retry_config={
                    "max_retries": retries_max,
                    "retry_timeout": timedelta(milliseconds=config.read_timeout_ms),
                },
            )
    except OSError as error:
        message = f"{purpose}: {config.location} cannot be used ({error}): check the AWS_ environment variables"
        raise EngineStopped(ExitCode.CONFIG_INVALID, message) from error


def _read_authority(path: Path, purpose: str) -> bytes:
    """Return the certificates in a PEM file. Raises `EngineStopped`."""
    advice = "name a PEM file with the certificate of the server's authority"
    try:
        data = path.read_bytes()
    except OSError as error:
        message = f"{purpose}: {AUTHORITY_VARIABLE} names {path}, which cannot be read ({error.strerror}): {advice}"
        raise EngineStopped(ExitCode.CONFIG_INVALID, message) from error
    message = f"{purpose}: {AUTHORITY_VARIABLE} names {path}, which has no certificate: {advice}"
    require(b"-----BEGIN CERTIFICATE-----" in data, ExitCode.CONFIG_INVALID, message)
    return data


def _read_credential(variable: str, purpose: str) -> str:
    """Return a variable without surrounding whitespace, such as a file's last line break. Raises `EngineStopped`."""
    value = os.environ.get(variable, "").strip()
    message = f"{purpose}: {variable} contains a line break or another unprintable character: set it again"
    require(value.isprintable(), ExitCode.CONFIG_INVALID, message)
    return value


@contextmanager
def translate_bucket_errors() -> Iterator[None]:
    """Raise an `OSError` for any failure of the library. `FileExistsError` means that a write's condition failed."""
    try:
        yield
    except KeyboardInterrupt, SystemExit:
        raise
    except BaseException as error:  # A panic in the library is not an `Exception`, and its class cannot be imported.
        raise _translate_error(error) from error


def _translate_error(error: BaseException) -> OSError:
    text, _, source = str(error).partition("Debug source")
    summary = " ".join(text.split())[:500]
    if problem := _CERTIFICATE_PROBLEM.search(source):
        advice = f"check its names and dates, and set {AUTHORITY_VARIABLE} to the PEM file of a private authority"
        return BucketUnsuitable(f"the server's TLS certificate is not accepted ({problem[1]}): {advice}")
    if limit := next((limit for sign, limit in _LIMITS_BY_TEXT.items() if sign in text + source), ""):
        return BucketUnsuitable(limit)
    if status := _STATUS.search(text):
        # The library reports a missing object as a failed condition if a write names a version.
        missing_type = FileNotFoundError if status[1] == "404" else OSError
        error_type = _ERRORS_BY_CODE.get(find_error_code(error)) or _ERRORS_BY_STATUS.get(int(status[1]), missing_type)
        return error_type(summary)
    if _CONNECTION_FAILURE in text:
        cause = _CONNECTION_CAUSE.search(source)
        return BucketUnresponsive(f"{summary}: {cause[1] or cause[2]}" if cause else summary)
    return FileNotFoundError(summary) if isinstance(error, FileNotFoundError) else OSError(summary)
