"""Texts that a spreadsheet would run as formulas, and a search for formulas in a CSV export."""

import csv
import io

TEXTS = ["=1+1", "a;=1+1;", "a; +1", 'a;"=1+1"', "a;;-1", "a\t=1", "a|@SUM(1)", "a,=1", "a;＝1", "a =1", "a:-cmd|x"]
TEXTS += [" =1", "   @SUM(1)", "\N{NO-BREAK SPACE} =1", "a;  =1"]


def formulas_in(export: str) -> list[str]:
    cells = (
        cell.lstrip(' "')
        for separator in ",;\t|: "
        for row in csv.reader(io.StringIO(export, newline=""), delimiter=separator)
        for cell in row
    )
    return [cell for cell in cells if cell.startswith(tuple("=+-@＝"))]
