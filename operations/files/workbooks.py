"""Converts a sheet of an .xlsx workbook to CSV text, so that the readers of CSV files can check it like any other.

Each row becomes the line with the same number, and each cell becomes the text that a spreadsheet shows. The reader
lists the elements that it understands, and refuses any other. It streams the XML itself, because openpyxl either omits
merged cells, rules and hidden columns, or holds the whole sheet in memory.
"""

import io
import math
import posixpath
import re
import zipfile
from collections.abc import Iterable, Iterator, Mapping
from datetime import datetime
from typing import Any, Final, NamedTuple
from xml.etree.ElementTree import Element, XMLPullParser

from operations.files.calculation import StoredCells, find_stale_result
from operations.files.cell_kinds import looks_like_amount
from operations.files.errors import MatchingError
from operations.files.input_files import InputFile
from operations.files.number_formats import format_number, format_text

UNPACKED_BYTES_MAX: Final = 256 << 20
TREE_BYTES_MAX: Final = 8 << 20
"""The limit for the XML that is held in memory at once, such as the styles or one row."""
CHARACTERS_MAX: Final = 64 << 20
"""The limit for the text of all cells, because a small file can repeat a long text or span a huge, empty sheet."""
_OBJECT_CHARACTERS: Final = 32
"""The share of `CHARACTERS_MAX` for each row, shared text and input of formulas."""
_ROWS_MAX: Final = 1 << 20
_KNOWN_TAGS: Final = """
sheetPr dimension sheetViews sheetFormatPr cols sheetData sheetCalcPr sheetProtection protectedRanges autoFilter
sortState customSheetViews mergeCells phoneticPr conditionalFormatting dataValidations hyperlinks printOptions
pageMargins pageSetup headerFooter rowBreaks colBreaks customProperties ignoredErrors drawing legacyDrawing
legacyDrawingHF picture tableParts extLst b i u sz color name rFont family charset scheme outline shadow condense extend
""".split()  # noqa: SIM905
"""The elements of a sheet and of a font that are harmless or are examined."""
_ON, _OFF = ("1", "true"), ("0", "false", "baseline", "none")
_WHITES: Final = ("theme 0", "indexed 1", "indexed 9", "rgb FFFFFF")


class _Area(NamedTuple):
    """Cells that are merged, or whose contents are in doubt."""

    left: int
    top: int
    right: int
    bottom: int
    doubt: str
    """The reason to refuse a filled cell, or empty for merged cells."""
    spares_titles: bool = False
    """Whether the doubt applies only to rows with an amount, and then also to their empty cells."""


class _Sheet(NamedTuple):
    lines: list[str]
    has_amounts: bool
    problem: str


def convert_workbook(data: InputFile, name: str | None, wanted: Mapping[str, bool]) -> InputFile:
    """Return a sheet as UTF-8 text with tabs. Raises `MatchingError` if it is damaged, too large or ambiguous.

    Without a `name`, the sheet is the only visible one with amounts. `wanted` overrules that by lower-case names.
    """
    try:
        with data.open() as file, zipfile.ZipFile(io.BytesIO(packed := file.read(UNPACKED_BYTES_MAX + 1))) as archive:
            if max(len(packed), sum(member.file_size for member in archive.infolist())) > UNPACKED_BYTES_MAX:
                raise MatchingError(f"the workbook unpacks to more than {UNPACKED_BYTES_MAX >> 20} MiB: save it as CSV")
            book = _Workbook(archive)
            names = [title for title in book.paths if (title == name if name else title in book.visible)]
            sheets = {title: book.read_sheet(title) for title in names if name or wanted.get(title.lower(), True)}
    except MatchingError:
        raise
    except Exception as error:  # A damaged part can fail in the archive, in its XML, or in any conversion.
        raise MatchingError(f"the file cannot be read as a workbook ({error}): save it again, or as CSV") from error
    filled = {title: sheet for title, sheet in sheets.items() if sheet.lines or sheet.problem}
    chosen = [sheet for title, sheet in filled.items() if wanted.get(title.lower(), sheet.has_amounts)]
    if len(chosen := chosen or list(filled.values())) != 1:
        titles = ", ".join(map(repr, book.paths))
        raise MatchingError(f"the workbook has the sheets {titles}: name one that has contents with --sheet")
    if chosen[0].problem:
        raise MatchingError(chosen[0].problem)
    lines = chosen[0].lines
    return InputFile("".join(lines[start : start + 1000]).encode() for start in range(0, len(lines), 1000))


def _find_color(element: Element | None) -> str:
    """Return a color in a form that can be compared, which is empty for white."""
    if element is None or element.get("auto") in _ON:
        return "automatic"
    parts = [(key, value) for key, value in sorted(element.items()) if value.strip("0.") or key != "tint"]
    color = "".join(f"{key} {value[-6:].upper()}" for key, value in parts)
    return "" if color in _WHITES else color


def _describe_font(font: Iterable[Element]) -> str:
    """Return the doubt about a font that has other effects than emphasis, or an empty string."""
    effect = next((part.tag for part in font if part.tag not in _KNOWN_TAGS and part.get("val") not in _OFF), "")
    return "is crossed out" if effect == "strike" else effect and f"has the font effect {effect}"


def _read_text(item: Element) -> tuple[str, str]:
    """Return a text that may consist of runs with their own fonts, and the doubt about those fonts."""
    runs = [run for run in (item, *item.findall("r")) if run.findtext("t")]
    text = "".join(run.findtext("t", "") for run in runs)
    fonts = [run.findall("rPr/*") for run in runs if run is not item and run.findtext("t", "").strip()]
    has_white = any(part.tag == "color" and not _find_color(part) for font in fonts for part in font)
    return text, max(map(_describe_font, fonts), default="") or "has white text" * has_white


def _apply_areas(areas: Mapping[_Area, str], number: int, cells: dict[int, str], *, has_amount: bool) -> dict[int, str]:
    """Copy the texts of merged cells into the row `number`, and return the doubts about that row by column."""
    doubts = dict[int, str]()
    for area, text in areas.items():
        inside = [index for index in cells if area.left <= index <= area.right]
        if area.doubt:
            doubts |= dict.fromkeys([area.left] * has_amount if area.spares_titles else inside, area.doubt)
        elif covered := [index for index in inside if (index, number) != area[:2]]:
            doubts[covered[0]] = "is covered by a merged cell"
        elif number > area.top and looks_like_amount(text):
            doubts[area.left] = "shares a merged number with another row"
        elif text and has_amount:
            cells[area.left] = text
    return doubts


class _Workbook:
    def __init__(self, archive: zipfile.ZipFile) -> None:
        import openpyxl  # noqa: PLC0415 - The import takes 0.2 s, which other files need not wait for.

        self._archive, self._characters, self._utils = archive, 0, openpyxl.utils
        root, links = self._read_tree("xl/workbook.xml"), self._list_links("xl/workbook.xml")
        ids = {sheet: id for sheet in root.iter("sheet") for key, id in sheet.items() if key.endswith("}id")}
        self.paths = {sheet.attrib["name"]: links[id][1] for sheet, id in ids.items() if links[id][0] == "worksheet"}
        self.visible = {sheet.get("name") for sheet in ids if sheet.get("state", "visible") == "visible"}
        settings = {key: value for part in root if part.tag in ("calcPr", "workbookPr") for key, value in part.items()}
        self._epoch = datetime(1904, 1, 1) if settings.get("date1904") in _ON else datetime(1899, 12, 30)
        self._is_stale = root.find("calcPr") is None or settings.get("calcMode") == "manual"
        self._is_stale |= settings.get("fullCalcOnLoad") in _ON or settings.get("calcCompleted") in _OFF
        paths, self._texts = dict(links.values()), list[tuple[str, str]]()
        for item in self._stream(paths["sharedStrings"], "sst") if "sharedStrings" in paths else ():
            self._texts.append(_read_text(item))
            self._spend(len(self._texts[-1][0]) + _OBJECT_CHARACTERS)
        styles = self._read_tree(paths["styles"]) if "styles" in paths else Element("")
        formats = openpyxl.styles.numbers.BUILTIN_FORMATS | dict.fromkeys((*range(27, 37), *range(50, 59)), "yy-m-d")
        formats[44] = formats[44].replace(")_(", ");_(")  # The library omits the separators of this format.
        formats |= {int(item.attrib["numFmtId"]): item.attrib["formatCode"] for item in styles.findall("numFmts/*")}
        parts = {name: styles.findall(f"{name}s/*") or [Element("")] for name in ("font", "fill", "border")}
        self._styles = list[tuple[str, str]]()
        for style in styles.findall("cellXfs/*") or [Element("")]:
            doubt = self._describe_style(*(items[int(style.get(f"{name}Id", 0))] for name, items in parts.items()))
            self._styles.append((formats.get(int(style.get("numFmtId", 0)), "[unknown]"), doubt))
        self._rule_styles = styles.findall("dxfs/*")

    def _describe_style(self, font: Element, fill: Element, border: Element) -> str:
        solid = fill.find("patternFill[@patternType='solid']")
        background = "" if solid is None else _find_color(solid.find("fgColor"))
        if _find_color(font.find("color")) == background != "automatic":
            return "has the color of its background"
        has_diagonal = any(border.get(side) in _ON for side in ("diagonalUp", "diagonalDown"))
        return "is crossed out" if has_diagonal and border.findall("diagonal[@style]") else _describe_font(font)

    def _spend(self, characters: int) -> None:
        self._characters += characters
        if self._characters > CHARACTERS_MAX:
            raise MatchingError(f"the workbook's cells exceed {CHARACTERS_MAX >> 20} Mi characters: save it as CSV")

    def _stream(self, path: str, container: str) -> Iterator[Element]:
        """Yield and drop the children of `container`. Afterwards `_root` is the remaining tree, with plain tags."""
        parser: XMLPullParser[Any] = XMLPullParser(("start",))
        root, parent, held_bytes = None, Element(""), 0
        with self._archive.open(path) as file:
            while block := file.read(1 << 16):
                if (held_bytes := held_bytes + len(block)) > TREE_BYTES_MAX or b"<!DOCTYPE" in block:
                    raise ValueError(f"{path} has a DTD, or over {TREE_BYTES_MAX >> 20} MiB besides its rows")
                parser.feed(block)
                events: Iterable[Any] = parser.read_events()
                for _, element in events:
                    element.tag, root = element.tag.rpartition("}")[2], element if root is None else root
                    parent = element if element.tag == container and not parent.tag else parent
                if len(parent) > 1:
                    yield from parent[:-1]
                    parent[:-1], held_bytes = [], 0
        parser.close()
        yield from parent
        self._root = Element("") if root is None else root

    def _read_tree(self, path: str) -> Element:
        list(self._stream(path, ""))
        return self._root

    def _list_links(self, path: str) -> dict[str, tuple[str, str]]:
        """Return the type and the path of each part that a part refers to, by id."""
        folder, name = posixpath.split(path)
        links = self._read_tree(own) if (own := f"{folder}/_rels/{name}.rels") in self._archive.NameToInfo else ()
        return {
            id: (posixpath.basename(kind), posixpath.normpath(posixpath.join(folder, target)).lstrip("/"))
            for id, kind, target in (map(link.attrib.__getitem__, ("Id", "Type", "Target")) for link in links)
        }

    def _parse_area(self, cells: str, doubt: str = "", *, spares_titles: bool = False) -> _Area:
        left, top, right, bottom = self._utils.range_boundaries(cells)
        return _Area(left or 1, top or 1, right or 1 << 14, bottom or _ROWS_MAX, doubt, spares_titles)

    def _list_areas(self, root: Element, path: str) -> Iterator[_Area]:
        """Yield the effects of everything in a sheet besides its rows."""
        for tag in {part.tag for part in root}.difference(_KNOWN_TAGS):
            yield self._parse_area("A:XFD", f"is on a sheet with the unknown feature {tag}")
        yield from (self._parse_area(item.attrib["ref"]) for item in root.iter("mergeCell"))
        for item in root.iterfind("cols/col"):
            if item.get("hidden") in _ON or not float(item.get("width", 1)):
                yield _Area(int(item.attrib["min"]), 1, int(item.attrib["max"]), _ROWS_MAX, "is in a hidden column")
        for rules in root.iter("conditionalFormatting"):
            numbers = [int(rule.attrib["dxfId"]) for rule in rules if "dxfId" in rule.attrib]
            styles = [*rules.iter("dxf"), *map(self._rule_styles.__getitem__, numbers)]
            if any(item.get("showValue") in _OFF for item in rules.iter()) or any(map(self._changes_text, styles)):
                for cells in (rules.get("sqref") or rules.findtext("sqref", "")).split():
                    yield self._parse_area(cells, "has a conditional format that can cross out, hide or change it")
        for kind, part in self._list_links(path).values():
            for item in self._read_tree(part) if kind in ("comments", "drawing") else ():
                for comment in item.iter("comment"):
                    yield self._parse_area(comment.attrib["ref"], "has a comment", spares_titles=True)
                if any(shape.tag in ("sp", "cxnSp", "contentPart") for shape in item.iter()):
                    left, top = (int(item.findtext(f"from/{axis}", 0)) + 1 for axis in ("col", "row"))
                    bottom = int(item.findtext("to/row", _ROWS_MAX)) + 1
                    yield _Area(left, top, left, bottom, "lies under a text box or a shape", spares_titles=True)

    def _changes_text(self, style: Element) -> bool:
        fills = {_find_color(color) for color in style.iter("bgColor")} or {""}
        is_invisible = any(_find_color(color) in fills for color in style.iterfind("font/color"))
        return is_invisible or bool(_describe_font(style.iterfind("font/*")) or style.findall("numFmt"))

    def read_sheet(self, name: str) -> _Sheet:
        """Convert a sheet. The first doubtful cell is returned and not raised, because the sheet may be only notes."""
        has_formulas = sum(len(row.findall("c/f")) for row in self._stream(self.paths[name], "sheetData")) > 0
        is_stale = has_formulas and (self._is_stale or any(item.get("fullCalcOnLoad") in _ON for item in self._root))
        waiting = sorted(self._list_areas(self._root, self.paths[name]), key=lambda area: -area.top)
        rows, areas, stored = dict[int, tuple[str, int]](), dict[_Area, str](), StoredCells()
        number, has_amounts, problem = 0, False, (0, 0, "")
        for row in self._stream(self.paths[name], "sheetData"):
            number = int(row.get("r", number + 1))
            cells, doubts = self._read_row(row, number, stored if is_stale else None)
            while waiting and waiting[-1].top <= number:
                area = waiting.pop()
                areas[area] = cells.get(area.left, "") * (area.top == number)
            if not cells:
                continue
            if not next(reversed(rows), 0) < number <= _ROWS_MAX:
                raise ValueError(f"row {number} is out of order")
            areas = {area: text for area, text in areas.items() if area.bottom >= number}
            has_amount = any(map(looks_like_amount, cells.values()))
            has_amounts |= has_amount and len(cells) > 1
            doubts |= _apply_areas(areas, number, cells, has_amount=has_amount)
            if doubts and not any(problem):
                problem = min(doubts), number, f"{doubts[min(doubts)]}: correct it, or delete its row"
            self._spend(_OBJECT_CHARACTERS + max(cells) + sum(len(text) + 1 for text in areas.values()))
            cells |= {index: '"' + text.replace('"', '""') + '"' for index, text in cells.items() if '"' in text}
            rows[number] = "\t".join([cells.get(index + 1, "") for index in range(max(cells))]), max(cells)
        width, height = max((count for _, count in rows.values()), default=0), max(rows, default=0)
        self._spend(2 * width * height)
        padded = (rows.pop(line + 1, ("", 1)) for line in range(height))
        if not any(problem) and (cell := find_stale_result(stored, self._spend)):
            advice = "recalculate the workbook in a spreadsheet program, and save it with automatic calculation"
            problem = *cell, f"has a formula whose stored result may be outdated: {advice}"
        message = problem[2] and f"the cell {self._utils.get_column_letter(problem[0])}{problem[1]} {problem[2]}"
        return _Sheet([text + "\t" * (width - count) + "\n" for text, count in padded], has_amounts, message)

    def _read_row(self, row: Element, number: int, stored: StoredCells | None) -> tuple[dict[int, str], dict[int, str]]:
        """Return a row's filled cells and the doubts about them by column, and add their values to `stored`."""
        column, cells, doubts = 0, dict[int, str](), dict[int, str]()
        for cell in row.findall("c"):
            letters = cell.get("r", "").rstrip("0123456789")
            column = self._utils.column_index_from_string(letters) if letters else column + 1
            try:
                cells[column] = self._read_cell(cell)
            except ValueError as error:
                cells[column], doubts[column] = cell.findtext("v") or "?", str(error)
            if stored is not None and (cells[column] or cell.find("f") is not None):
                value = float(cell.findtext("v") or 0) if cell.get("t", "n") == "n" else math.nan
                stored[column, number] = value, cell.findtext("f")
                self._spend(_OBJECT_CHARACTERS + len(cell.findtext("f", "")))
            self._spend(len(cells[column]))
        cells = {index: text for index, text in cells.items() if text}
        if cells and (row.get("hidden") in _ON or not float(row.get("ht", 1))):
            doubts[min(cells)] = f"is not shown, because line {number} is hidden or filtered out"
        return cells, doubts

    def _read_cell(self, cell: Element) -> str:
        """Return the text that a cell shows, on one line. Raises `ValueError` with the doubt about the cell."""
        kind, text = cell.get("t", "n"), cell.findtext("v", "")
        number_format, doubt = self._styles[int(cell.get("s", 0))]
        if kind == "e" or (not text and kind != "str" and cell.find("f") is not None):
            raise ValueError(f"has the error {text}" if text else "has a formula without a result")
        if kind == "inlineStr" or (kind == "s" and text):
            text, own_doubt = self._texts[int(text)] if kind == "s" else _read_text(next(cell.iter("is"), cell))
            doubt = own_doubt or doubt
        if not text.strip():
            return ""
        if doubt:
            raise ValueError(doubt)
        if kind == "n":
            return format_number(float(text), number_format, self._epoch)
        text = re.sub("_x([0-9A-Fa-f]{4})_", lambda match: chr(int(match[1], 16)), text) if "_x" in text else text
        text = str(text in _ON) if kind == "b" else format_text(text, number_format)
        return " ".join(text.replace("\t", " ").splitlines()).encode("utf-16", "surrogatepass").decode("utf-16")
