"""The exception that ends a run, and the comparison that raises it."""

from itertools import zip_longest

DETAIL_CHARACTERS_MAX = 1500


class Violation(Exception):
    """A wrong or missing response. `kind` has no names or amounts, so it stays the same in a minimized history."""

    def __init__(self, kind: str, detail: object) -> None:
        super().__init__(f"{kind}: {str(detail)[:DETAIL_CHARACTERS_MAX]}")
        self.kind = kind


def require_equal(subject: str, observed: object, expected: object) -> None:
    """Raise `Violation` with the first part of a list or dict that differs from the model's."""
    if observed == expected:
        return
    path = ""
    while type(observed) is type(expected) and isinstance(observed, list | dict):
        if isinstance(observed, list):
            pairs = dict(enumerate(zip_longest(observed, expected)))
        else:
            pairs = {key: (observed.get(key), expected.get(key)) for key in observed | expected}
        key = next(key for key, pair in pairs.items() if pair[0] != pair[1])
        path, (observed, expected) = f"{path}[{key}]", pairs[key]
    raise Violation(f"wrong {subject}", f"{subject}{path} is {observed!r}, but the model has {expected!r}")
