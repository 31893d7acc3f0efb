"""Validates and encodes metadata: the caller's own pairs of strings on a transfer or an account.

The limits keep a full page of 8190 transfers below the largest response that a client accepts.
"""

from collections.abc import Iterable, Mapping
from typing import Final, NoReturn

from postingengine.common.faults import invalid, wrong_type
from postingengine.common.text_rules import fault_in

METADATA_PAIRS_MAX: Final = 20
METADATA_KEY_BYTES_MAX: Final = 40
METADATA_VALUE_BYTES_MAX: Final = 500
METADATA_BYTES_MAX: Final = 1024
"""The largest total size of all keys and values, as UTF-8."""
_SHOWN_KEY_CHARACTERS: Final = 48


def encode_pairs(metadata: Mapping[str, str]) -> list[str]:
    """Return the pairs of valid metadata as sorted strings `key=value`. Keys of stored texts depend on this form."""
    return sorted([key + "=" + value for key, value in metadata.items()])


def contains_pairs(metadata: Mapping[str, str], wanted: Mapping[str, str]) -> bool:
    """Return whether `metadata` has every pair of `wanted`."""
    return all(metadata.get(key) == value for key, value in wanted.items())


def metadata_fault(metadata: Mapping[str, str], field: str = "metadata") -> str | None:
    """Return an error message if metadata exceeds a limit or has invalid characters, or None if it is valid."""
    if len(metadata) > METADATA_PAIRS_MAX:
        return f"{field} has {len(metadata)} pairs, more than {METADATA_PAIRS_MAX}: remove some"
    size = 0
    for key, value in metadata.items():
        if not key:
            return f"{field} has an empty key: give each value a key"
        pair = key + value
        is_plain = pair.isascii() and pair.isprintable() and "=" not in key
        if is_plain and len(key) <= METADATA_KEY_BYTES_MAX and len(value) <= METADATA_VALUE_BYTES_MAX:
            size += len(pair)
        elif (fault := _pair_fault(key, value, field)) is not None:
            return fault
        else:
            size += len(pair.encode())
    if size > METADATA_BYTES_MAX:
        return f"{field} has {size} bytes of keys and values as UTF-8, more than {METADATA_BYTES_MAX}: shorten it"
    return None


def _pair_fault(key: str, value: str, field: str) -> str | None:
    if "=" in key:
        return f'{field} key {quote_key(key)} contains "=", which separates a key from its value: remove it'
    return fault_in(key, f"{field} key {quote_key(key)}", METADATA_KEY_BYTES_MAX) or fault_in(
        value, f"{field}[{quote_key(key)}]", METADATA_VALUE_BYTES_MAX
    )


def quote_key(key: str) -> str:
    """Quote a key for an error message, shortened if it is long."""
    return repr(key[:_SHOWN_KEY_CHARACTERS])


class Metadata(dict[str, str]):
    """The metadata of a transfer or an account as it was read: a dictionary of strings that cannot be modified.

    Build changed metadata as a new dictionary, such as `state.metadata | {"tier": "gold"}`.
    """

    __slots__ = ()

    def __init__(self, pairs: Mapping[str, str] | Iterable[tuple[str, str]] = (), /) -> None:
        """Copy the pairs."""
        super().__init__(pairs)

    def _refuse_change(self, *_: object, **__: object) -> NoReturn:
        raise TypeError("metadata that was read cannot be modified: copy it with dict()")

    __setitem__ = __delitem__ = __ior__ = clear = pop = popitem = setdefault = update = _refuse_change

    def __hash__(self) -> int:  # type: ignore[override]
        """Hash the pairs, regardless of their order."""
        return hash(frozenset(self.items()))

    def __reduce__(self) -> tuple[type[Metadata], tuple[dict[str, str]]]:
        """Support copying and pickling."""
        return Metadata, (dict(self),)


NO_METADATA: Final = Metadata()


def check_metadata(metadata: Mapping[str, str], field: str = "metadata") -> Mapping[str, str]:
    """Return metadata unchanged if it is valid. Otherwise raise `InvalidItem`."""
    if metadata is NO_METADATA:
        return metadata
    if not isinstance(metadata, dict | Mapping):
        raise wrong_type(f"{field} is a {type(metadata).__name__}; it must be a mapping of str to str", field)
    for key, value in metadata.items():
        if not isinstance(key, str):
            raise wrong_type(f"{field} has a key of type {type(key).__name__}; keys must be str", field)
        if not isinstance(value, str):
            message = f"{field}[{quote_key(key)}] is a {type(value).__name__}; values must be str, so convert it"
            raise wrong_type(message, field)
    if (fault := metadata_fault(metadata, field)) is not None:
        raise invalid(fault, field, "TEXT_INVALID")
    return metadata
