"""Tests the table of the measured scaling curve, and the costs between its points."""

import re
from itertools import pairwise

import pytest

from cli.admin.scaling_curve import CURVE, estimate_cost
from tests.support.paths import ROOT


def test_table_has_ascending_shares_and_positive_ratios() -> None:
    for points in CURVE.values():
        assert all(0 <= earlier[0] < later[0] <= 1 for earlier, later in pairwise(points))
        assert all(ratio > 0 for _, ratio in points)


def test_cost_is_linear_between_the_measured_points_and_constant_outside(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cli.admin.scaling_curve.CURVE", {2: ((0, 2), (0.5, 0.5)), 4: ((0, 2), (0.8, 0.5))})
    cases = {(1, 0): 1, (2, 0): 1, (2, 0.25): 2.5, (2, 1): 4, (3, 0): 1.5, (4, 0.8): 8, (16, 0.4): 5}
    assert {case: estimate_cost(*case) for case in cases} == pytest.approx(cases)


def test_ratios_equal_those_of_the_manual() -> None:
    page = (ROOT / "docs/reference/measurements.md").read_text()
    rows = [
        re.findall(rf"^\| Wallet mix, {layout} \| 256 \| ([\d.]+) \| ([\d.]+) \|", page, re.MULTILINE)[0]
        for layout in ("partitioned", "tuned", "untuned")
    ]
    documented = {groups: [float(row[column]) for row in rows] for column, groups in enumerate((2, 4))}
    assert {groups: [ratio for _, ratio in points] for groups, points in CURVE.items()} == documented
