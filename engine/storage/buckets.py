"""Connects to an S3-compatible bucket for cold history or an archive, and turns its failures into `OSError`."""

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import TYPE_CHECKING, Final

from engine.config import S3_SCHEME, ColdHistoryConfig
from engine.exit_codes import EngineStopped, ExitCode, require

if TYPE_CHECKING:
    from obstore.store import S3Store

OBJECT_TIMEOUT_S: Final = 60.0
"""Timeout for writing or reading a whole object."""
ENDPOINT_VARIABLE: Final = "AWS_ENDPOINT_URL_S3"
_CREDENTIAL_VARIABLES: Final = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
_ERROR_CODE: Final = re.compile(r"<Code>(\w+)</Code>")


class RangePastEnd(OSError):
    """Raised if an object ends before the requested range starts."""


_ERRORS_BY_CODE: Final = {
    "AccessDenied": PermissionError,
    "InvalidRange": RangePastEnd,
    "NoSuchBucket": OSError,
    "PreconditionFailed": FileExistsError,
    "ConditionalRequestConflict": FileExistsError,
}
"""The exceptions for S3's error codes. A missing bucket is an outage, like a folder that is not mounted."""


def find_error_code(error: BaseException | None) -> str:
    """Return the code with which an S3 server has refused a request, or an empty string."""
    code = _ERROR_CODE.search(str(error))
    return code[1] if code else ""


def connect_bucket(config: ColdHistoryConfig, purpose: str) -> S3Store:
    """Set up a client without connecting. Raises `EngineStopped`, whose message starts with `purpose`."""
    from obstore.store import S3Store  # noqa: PLC0415 - processes without a bucket need not load the library

    key_id, secret = (_read_credential(variable, purpose) for variable in _CREDENTIAL_VARIABLES)
    require(
        bool(key_id and secret),
        ExitCode.CONFIG_INVALID,
        f"{purpose}: {config.location} needs credentials: set {' and '.join(_CREDENTIAL_VARIABLES)}",
    )
    token = _read_credential("AWS_SESSION_TOKEN", purpose) or _read_credential("AWS_TOKEN", purpose)
    bucket, _, prefix = config.location.removeprefix(S3_SCHEME).partition("/")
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
                client_options={"allow_http": True, "timeout": timedelta(seconds=OBJECT_TIMEOUT_S)},
                retry_config={"max_retries": 2, "retry_timeout": timedelta(milliseconds=config.read_timeout_ms)},
            )
    except OSError as error:
        message = f"{purpose}: {config.location} cannot be used ({error}): check the AWS_ environment variables"
        raise EngineStopped(ExitCode.CONFIG_INVALID, message) from error


def _read_credential(variable: str, purpose: str) -> str:
    """Return a variable without surrounding whitespace, such as a file's last line break. Raises `EngineStopped`."""
    value = os.environ.get(variable, "").strip()
    message = f"{purpose}: {variable} contains a line break or another unprintable character: set it again"
    require(value.isprintable(), ExitCode.CONFIG_INVALID, message)
    return value


@contextmanager
def translate_bucket_errors() -> Iterator[None]:
    """Raise an `OSError` for any failure of the library. `FileExistsError` means that a conditional write has lost."""
    try:
        yield
    except KeyboardInterrupt, SystemExit:
        raise
    except BaseException as error:  # A panic in the library is not an `Exception`, and its class cannot be imported.
        text = str(error).partition("Debug source")[0]
        error_type: type[OSError] = FileNotFoundError if isinstance(error, FileNotFoundError) else OSError
        raise _ERRORS_BY_CODE.get(find_error_code(error), error_type)(" ".join(text.split())[:500]) from error
