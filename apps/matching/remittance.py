"""What MT940 tells of a booking in :86:, in the parts that banks write: references, names and text."""

import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from apps.matching.lines import clean

_FIELDS_BEGIN: Final = re.compile(r"\s*[0-9]{0,3}([?>~<^])[0-9]{2}", re.ASCII)
"""In Germany `166?00`, elsewhere also with other signs."""
_CUT_FIELD: Final = re.compile(r"\?[0-9]|.\?", re.ASCII)
"""At the end of a line that ends within the number of a field."""
FIELD_CHARACTERS: Final = 27
"""A field or line that is full goes on in the next, in mid-word too; others end a word."""
LINE_CHARACTERS: Final = (27, 35)
"""So long are full lines, or at least:"""
LONG_LINE_CHARACTERS_MIN: Final = 60
TAG_CHARACTERS: Final = 4
"""Some banks count them with the first line."""
_PLUS: Final = re.compile(
    r"(?:^|\n)([A-Z]{4})\+|(?:\b|(?-i:(?=[A-Z]{4}\+)))"
    r"(EREF|KREF|SVWZ|MREF|CRED|DEBT|IBAN|BIC|ABWA|ABWE|PURP|COAM|OAMT|BREF|RREF|PREF)[+:]",
    re.IGNORECASE,
)
"""SEPA's parts in Germany: any where a field begins, and those that are known anywhere."""
_SLASHED: Final = re.compile(r"/([A-Z]{2,9})(?=/)", re.IGNORECASE)
"""Likewise in the Netherlands and elsewhere."""
_CODES: Final = """
ABWA ABWE ACCW ADDR BENM BIC BREF CDTRREF CDTRREFTP CNTP COAM CRED CREF CSID CUR DEBT EREF IBAN ID ISDT ISSUER KREF MARF
MREF NAME OAMT ORDP OREF PREF PURP REMI RREF RTRN STRD SVCL SVWZ TRCD TRTP ULTB ULTC ULTD USTD
"""
_KNOWN: Final = frozenset(_CODES.split())
REFERENCES: Final = ("EREF", "KREF")
"""Those of ours, the likelier first."""
ANY_REFERENCE: Final = frozenset({*REFERENCES, "PREF", "BREF", "RREF", "MREF", "MARF"})
"""A part of four letters that is not known ends these, and may be a word of other texts."""
NO_REFERENCE: Final = frozenset(
    {"", "NONREF", "NOTPROVIDED", "NOT PROVIDED", "EREF", "KREF", "PREF", "MARF", "CREF", "OTHR"}
)
"""What stands where a reference would."""


class Told(NamedTuple):
    """What a bank says of one booking."""

    references: list[str]
    """Of ours, as the payer gave them; empty where one is not told."""
    text: str


def width_of(told: Iterable[str]) -> int:
    """Return how long the full lines of a file are, or 0 where none is; `told`: all its :86:."""
    widest = max((len(line) for one in told if "\n" in one for line in one.split("\n")[:-1]), default=0)
    return widest if widest >= LONG_LINE_CHARACTERS_MIN or widest in LINE_CHARACTERS else 0


def read_remittance(told: str, width: int) -> Told:
    """Read what one :86: says."""
    whole = _joined(told.split("\n"), width)
    begins = _FIELDS_BEGIN.match(whole)
    if begins is None:
        names, plain = "", whole
    else:
        fields = re.split(rf"{re.escape(begins[1])}([0-9]{{2}})", whole)
        pairs = list(zip(fields[1::2], fields[2::2], strict=True))
        names = _words([text for key, text in pairs if key in ("32", "33")])
        plain = _words([text for key, text in pairs if key[0] in "26"])
    parts = _parts(plain)
    references = [clean(parts.pop(key, "")) for key in REFERENCES]
    return Told(references, clean(" ".join(filter(None, [names, *parts.values()]))))


def _joined(lines: Sequence[str], width: int) -> str:
    if len(lines) == 1:
        return lines[0]
    found = []
    for place, line in enumerate(lines):
        is_full = width in (len(line), len(line) + TAG_CHARACTERS * (not place))
        is_cut = _CUT_FIELD.fullmatch(line[-2:]) and _FIELDS_BEGIN.match(lines[0])
        found.append(line if is_full or is_cut else f"{line} ")
    return "".join(found)


def _words(fields: Sequence[str]) -> str:
    """Join fields; a part begins a new line."""
    found = ""
    full = max([FIELD_CHARACTERS, *map(len, fields)])
    is_full = True
    for one in fields:
        text = one.rstrip()
        if _PLUS.match(text):
            found += "\n"
        elif not is_full:
            found += " "
        found += text
        is_full = len(text) in (full, FIELD_CHARACTERS)
    return found


def _parts(plain: str) -> dict[str, str]:
    """Return what a text says by its keys, in capitals; what has none first, by the key `text`."""
    found: dict[str, list[str]] = defaultdict(list)
    start, key = 0, "text"

    def end(at: int) -> None:
        if value := plain[start:at].strip(" /\n"):
            found[key].append(value)

    marks = [(one.start(), one.end(), (one[1] or one[2]).upper()) for one in _PLUS.finditer(plain)]
    marks += [(one.start(), one.end(), one[1].upper()) for one in _SLASHED.finditer(plain)]
    for begins, ends, name in sorted(marks):
        is_word = name not in _KNOWN and plain[begins] == "/" and not _ends_by(key, name, plain[begins - 1 : begins])
        if begins < start or is_word:
            continue
        end(begins)
        start, key = (ends if name in _KNOWN else begins), name
    end(len(plain))
    return {name: " ".join(values) for name, values in found.items()}


def _ends_by(key: str, name: str, before: str) -> bool:
    return key in ANY_REFERENCE and (len(name) == 4 or before == "/")


_FIELD_BEFORE: Final = re.compile(r"\?([0-9]{2})")
_KEY_BEFORE: Final = re.compile(
    r"\b(EREF|KREF|SVWZ|MREF|CRED|DEBT|IBAN|BIC|ABWA|ABWE)[+:]|/(EREF|REMI|BENM|ORDP|NAME|ISDT|ID)/"
)
NO_REFERENCE_BEFORE: Final = frozenset({"", "NONREF", "NOTPROVIDED", "EREF", "KREF", "PREF", "OTHR"})


def read_before(told: str) -> Told:
    """Read it as versions until December 2026 did, which glued fields together and knew fewer parts: the ids of the
    lines that they took follow from it."""
    fields = _FIELD_BEFORE.split(told.replace("\n", ""))
    pairs = list(zip(fields[1::2], fields[2::2], strict=True))
    words = [f"\n{text}" if _KEY_BEFORE.match(text) else text for key, text in pairs if key[0] in "26"]
    plain = "".join(words) if pairs else fields[0]
    parts: dict[str, list[str]] = defaultdict(list)
    parts[""] = ["".join(text for key, text in pairs if key in ("32", "33"))]
    start, key = 0, "text"
    for found in [*_KEY_BEFORE.finditer(plain), None]:
        if value := plain[start : found.start() if found else None].strip(" /\n"):
            parts[key].append(value)
        if found:
            start, key = found.end(), found[1] or found[2]
    joined = {name: " ".join(values) for name, values in parts.items() if any(values)}
    return Told([joined.pop(one, "") for one in REFERENCES], " ".join(joined.values()))
