"""The error for a refused file."""

from collections.abc import Iterable


class MatchingError(Exception):
    """A file or a matching request was refused. The message gives the reason and, for a bad row, the line number."""

    def __init__(self, message: str, details: Iterable[str] = ()) -> None:
        """Create the error. `details` are lines to print below the message, such as those of a mapping."""
        super().__init__(message)
        self.details = list(details)


def list_details(error: BaseException | None) -> list[str]:
    """Return the indented detail lines of an error, or of the first of its causes that has any."""
    seen = set[int]()  # An error can be its own cause.
    while error is not None and id(error) not in seen:
        if isinstance(error, MatchingError) and error.details:
            return [f"  {line}" for line in error.details]
        seen.add(id(error))
        error = error.__cause__
    return []
