"""Tests that a name is found the way people type it."""

import pytest

from engine.core.accounts.name_pattern import NamePattern


@pytest.mark.parametrize(
    ("name", "matching", "not_matching"),
    [
        ("Zoë Beispiel", ["zoe beispiel", "ZOË BEISPIEL", "zo*", "*Beispiel", "*zoe", "*beisp*", "*", "**"], []),
        ("Zoë Beispiel", ["*zoe beispiel"], ["Zoë", "Beispiel", "beisp*", "*spiel", "*beisp", "*oe*", "z*l"]),
        ("seller:ann_lee", ["*ann", "*lee", "*:ann", "*ann_*", "SELLER:*"], ["*an", "ann*", "seller"]),
        ("Straße 5", ["strasse 5", "STRAS*", "*5"], ["strase*"]),
        ("Søren Łukasz İnce", ["soren lukasz ince", "*İNCE"], []),
        ("Ελένη Ζήσης", ["ΕΛΕΝΗ ΖΗΣΗΣ", "*ζησης"], ["eleni*"]),
        ("कुमार", ["कुमार", "कु*"], ["कमर"]),
        ("a.b (c)*d", ["a.b (c)*d", "*(c)*"], ["axb*", ".*"]),
    ],
)
def test_account_name_search_pattern_ignores_case_and_accents(
    name: str, matching: list[str], not_matching: list[str]
) -> None:
    assert [text for text in matching + not_matching if NamePattern(text).matches(name)] == matching
