"""Tests that the pinned dependencies install on Arm without a compiler, from the record in requirements/wheels.tsv."""

import re
from typing import Final

import pytest
from packaging import tags
from packaging.requirements import Requirement

from tests.support.paths import ROOT

FOLDER: Final = ROOT / "requirements"
PLATFORMS: Final = {
    "darwin": list(tags.mac_platforms((15, 0), "arm64")),
    "linux": ["manylinux2014_aarch64", *(f"manylinux_2_{glibc}_aarch64" for glibc in range(17, 37))],  # Debian 12
}
PURE_PYTHON_SOURCES: Final = {"pysyncobj", "nkeys"}
"""Packages that publish no wheel, and build without a compiler."""
COMPILED_SOURCES: Final = {15: {"beancount"}}
"""Packages that need a compiler on one minor version of Python. They keep .python-version below that version."""


def read_pins() -> set[Requirement]:
    text = "".join(source.with_suffix(".txt").read_text() for source in FOLDER.glob("*.in"))
    return set(map(Requirement, re.findall(r"^\w[^\\\n]*", text, re.MULTILINE)))


def read_recorded_tags() -> dict[str, list[str]]:
    return {pin: tags for pin, *tags in map(str.split, (FOLDER / "wheels.tsv").read_text().splitlines())}


def test_record_has_exactly_the_pinned_versions():
    pins = {f"{pin.name}{pin.specifier}" for pin in read_pins()}
    assert pins == set(read_recorded_tags()), "run `.venv/bin/python requirements/record_wheels.py`"


@pytest.mark.parametrize("minor", [14, 15])
@pytest.mark.parametrize("system", PLATFORMS)
def test_every_pin_has_a_wheel_for_arm(system, minor):
    platforms, python, recorded_tags = PLATFORMS[system], f"cp3{minor}", read_recorded_tags()
    supported = {
        *tags.cpython_tags((3, minor), [python], platforms),
        *tags.compatible_tags((3, minor), python, platforms),
    }
    supported_names = set(map(str, supported))
    environment = {"sys_platform": system, "python_version": f"3.{minor}", "python_full_version": f"3.{minor}.9"}
    without_wheel = {
        pin.name
        for pin in read_pins()
        if (pin.marker is None or pin.marker.evaluate(environment))
        and supported_names.isdisjoint(recorded_tags[f"{pin.name}{pin.specifier}"])
    }
    assert without_wheel == PURE_PYTHON_SOURCES | COMPILED_SOURCES.get(minor, set())
