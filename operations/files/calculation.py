"""Calculates simple formulas, to verify the stored results of a workbook that a library has written."""

import ast
import math
import operator
import re
from collections.abc import Callable
from decimal import ROUND_HALF_UP, Decimal
from itertools import filterfalse
from typing import Final

_OPERATORS: Final = {ast.Add: operator.add, ast.Sub: operator.sub, ast.Mult: operator.mul, ast.Div: operator.truediv}


StoredCells = dict[tuple[int, int], tuple[float, str | None]]
"""The stored number, which is NaN for a text, and the formula of each cell, by column and row."""


def find_stale_result(cells: StoredCells, spend: Callable[[int], None]) -> tuple[int, int] | None:
    """Return the first formula whose result does not follow from the stored values. `spend` counts the cells read."""
    from openpyxl.utils import range_boundaries  # noqa: PLC0415 - Other files need not wait for this import.

    def read_range(name: str) -> list[float]:
        left, top, right, bottom = range_boundaries(name)
        spend((right - left + 1) * (bottom - top + 1))
        return [cells.get((x, y), (0, None))[0] for x in range(left, right + 1) for y in range(top, bottom + 1)]

    formulas = ((cell, formula, value) for cell, (value, formula) in cells.items() if formula is not None)
    return next((cell for cell, formula, value in formulas if not _has_result(formula, value, read_range)), None)


def _has_result(formula: str, result: float, read_range: Callable[[str], list[float]]) -> bool:
    """Return whether a formula of arithmetic, SUM and ROUND gives `result`."""

    def calculate(node: ast.expr) -> float:
        match node:
            case ast.Constant(int() | float() as number):
                return float(number)
            case ast.Name(cell) if "_" not in cell:
                return read_range(cell)[0]
            case ast.UnaryOp(ast.USub() | ast.UAdd() as sign, operand):
                return calculate(operand) * (-1 if isinstance(sign, ast.USub) else 1)
            case ast.BinOp(left, operation, right):
                return float(_OPERATORS[type(operation)](calculate(left), calculate(right)))
            case ast.Call(ast.Name("SUM"), terms) if ranges := [term.id for term in terms if type(term) is ast.Name]:
                values = [value for cells in ranges for value in read_range(cells.replace("_", ":"))]
                return math.fsum(filterfalse(math.isnan, values)) if len(ranges) == len(terms) else math.nan
            case ast.Call(ast.Name("ROUND"), [term, ast.Constant(int() as places)]):
                return float(Decimal(f"{calculate(term):.15g}").quantize(Decimal(1).scaleb(-places), ROUND_HALF_UP))
        raise ValueError

    try:
        is_simple = re.fullmatch(r"(?:[-+A-Z0-9$:.,() ]|[*/](?![*/])){1,1000}", formula := formula.upper().strip())
        tree = ast.parse(formula.replace("$", "").replace(":", "_") if is_simple else "", mode="eval")
        return math.isclose(calculate(tree.body), result, rel_tol=1e-14, abs_tol=1e-9)
    except SyntaxError, ValueError, TypeError, KeyError, ArithmeticError, RecursionError:
        return False
