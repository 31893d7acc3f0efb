"""Matches account names as people type them, ignoring case and accents.

============  ==========================================================  =====================================
pattern       matches a name that                                         example for "Zoë Beispiel"
============  ==========================================================  =====================================
`text`        equals the text                                             `zoe beispiel`
`text*`       starts with the text                                        `zo*`
`*text`       contains the text as one or more complete words             `*beispiel`, `*zoe`
`*text*`      contains the text at the start of a word                    `*beisp*`
============  ==========================================================  =====================================

A word is a run of letters and digits, so "seller:ann_lee" has three words.
"""

import re
import unicodedata
from functools import lru_cache
from typing import Final

WILDCARD: Final = "*"
_ACCENTS: Final = re.compile("[\u0300-\u036f]")
"""The accents of Latin, Greek and Cyrillic letters. The marks of other scripts are kept, because many are vowels."""
_PLAIN_LETTERS: Final = str.maketrans({"ø": "o", "ł": "l", "đ": "d", "ħ": "h", "\u0131": "i", "æ": "ae", "œ": "oe"})
"""Replacements for the letters that Unicode does not decompose into a plain letter and an accent."""
_WORD_CHARACTER: Final = r"[^\W_]"


def fold_name(name: str) -> str:
    """Return a name without case and accents. The result for a prefix of a name is a prefix of the name's result."""
    return name.lower() if name.isascii() else "".join(map(_fold_character, name))


@lru_cache(maxsize=4096)
def _fold_character(character: str) -> str:
    decomposed = unicodedata.normalize("NFKD", unicodedata.normalize("NFKD", character).casefold())
    return _ACCENTS.sub("", decomposed).translate(_PLAIN_LETTERS)


class NamePattern:
    """A search pattern for account names."""

    def __init__(self, pattern: str) -> None:
        """Parse a pattern. An asterisk anywhere but at either end stands for itself."""
        is_prefix, text = pattern.endswith(WILDCARD), pattern.removesuffix(WILDCARD)
        self._matches_any_word, self._text = text.startswith(WILDCARD), fold_name(text.removeprefix(WILDCARD))
        start, end = "^", r"\Z"
        if self._matches_any_word:
            start = f"(?<!{_WORD_CHARACTER})" if self._text[:1].isalnum() else ""
            end = f"(?!{_WORD_CHARACTER})" if self._text[-1:].isalnum() else ""
        self._expression = re.compile(start + re.escape(self._text) + ("" if is_prefix else end))

    def matches(self, name: str) -> bool:
        """Return whether a name matches."""
        return self._expression.search(fold_name(name)) is not None

    def find_excluded_prefix(self, name: str) -> str | None:
        """Return the shortest prefix of a name that did not match, if no name with that prefix can match either.

        A search of sorted names skips all names with that prefix, so it needs no index of folded names.
        """
        if self._matches_any_word:
            return None
        folded_prefix = ""
        for length, character in enumerate(name, 1):
            folded_prefix += _fold_character(character)
            if not self._text.startswith(folded_prefix):
                return name[:length]
        return None
