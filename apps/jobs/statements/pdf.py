"""Renders a monthly statement as PDF, in any script that the installed fonts cover. The output is deterministic."""

import hashlib
import io
import os
import re
from collections.abc import Collection, Iterable, Sequence
from datetime import UTC, datetime
from functools import cache
from pathlib import Path
from typing import Any, Final, NamedTuple

from fontTools import subset
from fontTools.ttLib import TTFont
from fpdf import FPDF, FPDF_VERSION
from fpdf.enums import Align, MethodReturnValue, XPos, YPos
from fpdf.fonts import TTFFont

from apps.jobs.statements.monthly_statement import MonthlyStatement, signed_amount
from apps.jobs.statements.spreadsheet import render_statement_csv
from engine.formatting import NS_PER_S, format_timestamp
from operations.common.values import format_amount, id_text
from postingengine import Entry

FONT_FOLDERS: Final = (
    "share/fonts/truetype/dejavu",
    "share/fonts/dejavu",
    "share/fonts/TTF",
    "share/fonts/dejavu-sans-fonts",
)
"""The folders in which Linux distributions install the DejaVu fonts."""
DEJAVU_FILES: Final = {"": "DejaVuSans.ttf", "B": "DejaVuSans-Bold.ttf"}
FONTS_VARIABLE: Final = "POSTING_ENGINE_FONTS"
"""The environment variable that lists additional font files, separated as in PATH, for scripts such as Chinese that
DejaVu does not cover.
"""
FALLBACK_FONT: Final = "Helvetica"
"""The font used if DejaVu is not installed. It covers only Western European characters."""
MISSING_GLYPH: Final = "\N{REPLACEMENT CHARACTER}"
NEEDS_SHAPING: Final = re.compile("[\u0300-\u036f\u0590-\u1cff\ua800-\uabff\ufb1d-\ufdff\ufe70-\ufefc]")
"""Matches characters that are joined, stacked or written right to left.

They need text shaping, which is five times slower.
"""
GREY: Final = 110
RULE_GREY: Final = 200
PAGE_COUNT_ALIAS: Final = "{nb}"
"""The placeholder for the page count.

It is replaced only in the footer, because a customer's text may contain it too.
"""
LINE_MM: Final = 4.2
GAP_MM: Final = 1
"""The space between a row's text and the rules above and below it."""
TEXT_PT: Final = 8
SMALL_PT: Final = 7
TITLE_PT: Final = 15
MARGIN_MM: Final = 12


class Column(NamedTuple):
    """The title, width and alignment of a column in the statement's table."""

    title: str
    width_mm: float
    align: Align = Align.L


COLUMNS: Final = (
    Column("booked", 18),
    Column("value date", 18),
    Column("", 72),
    Column("out", 25, Align.R),
    Column("in", 25, Align.R),
    Column("balance", 28, Align.R),
)
TEXT_COLUMN: Final = 2
LAYOUT_VERSION: Final = 3
"""The version of the page layout.

Increase it after any change to how a statement looks, so that existing files are rendered again.
"""
TRAILER_BYTES: Final = 1024
"""The number of bytes at the end of an existing PDF that are searched for the hash of its inputs, which shows whether
it is up to date.
"""
COMMON_CODE_POINTS: Final = frozenset(
    {10, *range(0x20, 0x250), *range(0x370, 0x530), *range(0x2000, 0x2070), *range(0x20A0, 0x20C0), 0x2122, 0xFFFD}
)
"""The code points of Latin, Greek and Cyrillic letters, punctuation and currency symbols."""
PRELOADED_FONT_TABLES: Final = (
    "glyf",
    "hmtx",
    "post",
    "cmap",
    "loca",
    "maxp",
    "hhea",
    "OS/2",
    "name",
    "cvt ",
    "fpgm",
    "prep",
)
"""The font tables that rendering needs, which are loaded in advance."""


class Fonts:
    """The loaded fonts for one statement.

    They cannot be reused, because rendering removes the glyphs that the statement does not use.
    """

    def __init__(self) -> None:
        self.family = FALLBACK_FONT
        self.code_points: set[int] = set()
        """The code points that any of the fonts covers."""
        self.files, self.fallback_families = find_font_files(), list[str]()
        self._is_small = False
        self.loaded = FPDF()
        if not self.files:
            return
        self.family = "own"
        self.fallback_families = [f"other{font_index}" for font_index in range(len(self.files) - len(DEJAVU_FILES))]
        font_keys = [
            *((self.family, style) for style in DEJAVU_FILES),
            *((other_family, "") for other_family in self.fallback_families),
        ]
        for (family, style), path in zip(font_keys, self.files, strict=True):
            self.loaded.add_font(family, style, path)
        self.code_points = set().union(*(font.cmap for font in self.loaded.fonts.values()))  # type: ignore[union-attr]

    def shrink(self) -> None:
        """Reduce the DejaVu fonts to `COMMON_CODE_POINTS`, because rendering time grows with the number of glyphs in a
        font.
        """
        options = subset.Options(
            notdef_outline=True, recommended_glyphs=True, glyph_names=True, name_IDs=["*"], name_languages=["*"]
        )
        options.drop_tables += ["GDEF", "GPOS", "GSUB", "MATH", "FFTM", "kern"]
        for font in self._list_dejavu_fonts():
            full_font, buffer = TTFont(font.ttffile, recalcTimestamp=False), io.BytesIO()
            subsetter = subset.Subsetter(options)
            subsetter.populate(unicodes=COMMON_CODE_POINTS)
            subsetter.subset(full_font)
            full_font.save(buffer)
            full_font.close()
            font.ttfont.close()
            font.ttfont = TTFont(buffer, recalcTimestamp=False, lazy=True)
            for table in PRELOADED_FONT_TABLES:
                if table in font.ttfont:
                    font.ttfont[table]
        self._is_small = True

    def restore_if_needed(self, text: str) -> None:
        """Reload the complete fonts if the text needs characters that `shrink` removed."""
        if self._is_small and (
            NEEDS_SHAPING.search(text)
            or not COMMON_CODE_POINTS.issuperset(self.code_points.intersection(map(ord, text)))
        ):
            for font in self._list_dejavu_fonts():
                font.ttfont = TTFont(font.ttffile, recalcTimestamp=False, lazy=True)

    def _list_dejavu_fonts(self) -> list[TTFFont]:
        return [
            font
            for key, font in self.loaded.fonts.items()
            if key not in self.fallback_families and isinstance(font, TTFFont)
        ]


class _StatementPdf(FPDF):
    """A statement PDF whose pages have the column titles at the top, and the account id and page number at the
    bottom.
    """

    def __init__(self, statement: MonthlyStatement, fonts: Fonts) -> None:
        super().__init__(format="A4")
        self.statement = statement
        self.family, self.code_points = fonts.family, fonts.code_points
        self.fonts.update(fonts.loaded.fonts)
        self.set_fallback_fonts(fonts.fallback_families, exact_match=False)
        self.fingerprint = compute_fingerprint(statement, fonts.files)
        self.set_creation_date(datetime.fromtimestamp((statement.period.until_ns + 1) // NS_PER_S, UTC))
        self.set_title(f"Statement {statement.period.month}")
        self.set_margin(MARGIN_MM)
        self.set_auto_page_break(True, 2 * MARGIN_MM)

    def file_id(self) -> str:
        """Return the PDF file identifier, which holds a hash of everything that determines the statement's PDF."""
        return f"<{self.fingerprint}><{self.fingerprint}>"

    def header(self) -> None:
        """Draw the column titles at the top of each page, after the account details on the first page."""
        self.alias_nb_pages("")
        if self.page_no() == 1:
            self._draw_heading()
        self.write_row([column.title for column in COLUMNS], grey=GREY)

    def footer(self) -> None:
        """Draw the account id and the page number at the bottom of each page."""
        self.alias_nb_pages(PAGE_COUNT_ALIAS)
        self._set_shaping("")
        self.set_y(-1.5 * MARGIN_MM)
        self.set_font(self.family, size=SMALL_PT)
        self.set_text_color(GREY)
        self.cell(self.epw / 2, LINE_MM, id_text(self.statement.account.id))
        self.cell(self.epw / 2, LINE_MM, f"page {self.page_no()} of {PAGE_COUNT_ALIAS}", align=Align.R)

    def write_row(self, cells: Sequence[str], *, style: str = "", grey: int = 0) -> None:
        """Draw a table row, as tall as its text needs, with a rule below it."""
        self.set_font(self.family, style, TEXT_PT)
        self.set_text_color(grey)
        text, column = self.replace_missing_glyphs(cells[TEXT_COLUMN]), COLUMNS[TEXT_COLUMN]
        self._set_shaping(text)
        lines = self._wrap_text(text, column)
        height_mm = self._height_mm(text, column) if lines is None else LINE_MM * len(lines)
        if self.will_page_break(GAP_MM + height_mm):  # Avoid a page break within the row.
            self.add_page()
            self._set_shaping(text)
            self.set_font(self.family, style, TEXT_PT)
            self.set_text_color(grey)
        top_mm = self.get_y() + GAP_MM
        self.set_y(top_mm)
        for column_index, (cell, cell_column) in enumerate(zip(cells, COLUMNS, strict=True)):
            if column_index != TEXT_COLUMN:
                self._draw_fitted_cell(cell, cell_column)
            elif lines is not None:
                for line_index, line in enumerate(lines):
                    self._draw(line, self.get_x() + self.c_margin, top_mm + line_index * LINE_MM)
                self.set_x(self.get_x() + cell_column.width_mm)
            elif height_mm > LINE_MM:
                self.multi_cell(
                    cell_column.width_mm, LINE_MM, text, new_x=XPos.RIGHT, new_y=YPos.TOP, align=cell_column.align
                )
            else:
                self.cell(cell_column.width_mm, LINE_MM, text)
        self.set_draw_color(RULE_GREY)
        self.set_y(top_mm + height_mm + GAP_MM)
        self.line(self.l_margin, self.get_y(), self.l_margin + self.epw, self.get_y())

    def replace_missing_glyphs(self, text: str) -> str:
        """Return the text with a replacement mark for each character that no font covers."""
        if self.family == FALLBACK_FONT:
            return text.encode("latin-1", "replace").decode("latin-1")
        return "".join(
            character if character == "\n" or ord(character) in self.code_points else MISSING_GLYPH
            for character in text
        )

    def _draw_heading(self) -> None:
        statement, account = self.statement, self.statement.account
        self.set_font(self.family, "B", TITLE_PT)
        self.set_text_color(0)
        self.cell(0, 9, f"Statement {statement.period.month}", new_x=XPos.LMARGIN, new_y=YPos.NEXT)
        reference = account.reference.text or (id_text(account.reference) if any(account.reference) else "")
        period = f"{statement.period.first} to {statement.period.last}, in {statement.ledger.code}"
        for text, style in (
            (statement.names.get(account.id, ""), "B"),
            (account.description, "B"),
            (reference, ""),
            (f"account {id_text(account.id)}", ""),
            (period, ""),
            (statement.period.describe_cutoffs(), ""),
        ):
            if text:
                self.set_font(self.family, style, TEXT_PT + 1)
                self._set_shaping(text)
                self.multi_cell(
                    0, 5, self.replace_missing_glyphs(text), new_x=XPos.LMARGIN, new_y=YPos.NEXT, align=Align.L
                )
        self.ln(4)

    def _wrap_text(self, text: str, column: Column) -> list[str] | None:
        """Wrap the text to the column's width, which is many times faster than letting fpdf2 do it.

        Return None if the text needs shaping or a fallback font.
        """
        room_mm, lines = column.width_mm - 2 * self.c_margin, list[str]()
        if not self._is_plain(text):
            return None
        for paragraph in text.split("\n"):
            line = ""
            for word in paragraph.split(" "):
                extended_line = f"{line} {word}" if line else word
                if line and self._width_mm(extended_line) > room_mm:
                    lines.append(line)
                    extended_line = word
                while self._width_mm(extended_line) > room_mm and len(extended_line) > 1:
                    fitting_length = next(
                        end
                        for end in range(len(extended_line) - 1, 0, -1)
                        if end == 1 or self._width_mm(extended_line[:end]) <= room_mm
                    )
                    lines.append(extended_line[:fitting_length])
                    extended_line = extended_line[fitting_length:]
                line = extended_line
            lines.append(line)
        return lines

    def _is_plain(self, text: str) -> bool:
        font = self.current_font
        return not isinstance(font, TTFFont) or (
            not NEEDS_SHAPING.search(text)
            and all(character == "\n" or ord(character) in font.cmap for character in text)
        )

    def _width_mm(self, text: str) -> float:
        font: Any = self.current_font
        widths = map(font.cw.__getitem__, map(ord, text) if isinstance(font, TTFFont) else text)
        return float(sum(widths) * self.font_size / 1000)

    def _draw(self, text: str, left_mm: float, top_mm: float) -> None:
        """Draw a text vertically centred in its line, as fpdf2's `cell` method would."""
        if text:
            self.text(left_mm, top_mm + LINE_MM / 2 + 0.3 * self.font_size, text)

    def _height_mm(self, text: str, column: Column) -> float:
        """Return the height of the text when fpdf2 wraps it to the column's width."""
        if "\n" not in text and self.get_string_width(text) < column.width_mm - 2 * self.c_margin:
            return LINE_MM
        height: Any = self.multi_cell(
            column.width_mm, LINE_MM, text, align=column.align, dry_run=True, output=MethodReturnValue.HEIGHT
        )
        return float(height)

    def _set_shaping(self, text: str) -> None:
        """Turn text shaping on if the text needs it, and off otherwise."""
        self.set_text_shaping(self.family != FALLBACK_FONT and NEEDS_SHAPING.search(text) is not None)

    def _draw_fitted_cell(self, cell: str, column: Column) -> None:
        """Draw a cell on one line, condensing the text if it is too wide for the column."""
        if not cell:
            self.set_x(self.get_x() + column.width_mm)
            return
        needed_mm, room_mm = self._width_mm(cell), column.width_mm - 2 * self.c_margin
        if needed_mm <= room_mm:
            left_mm = self.c_margin + (room_mm - needed_mm if column.align is Align.R else 0)
            self._draw(cell, self.get_x() + left_mm, self.get_y())
            self.set_x(self.get_x() + column.width_mm)
            return
        self.set_stretching(min(100.0, 100 * room_mm / needed_mm) if needed_mm else 100.0)
        self.cell(column.width_mm, LINE_MM, cell, align=column.align)
        self.set_stretching(100)


def compute_fingerprint(statement: MonthlyStatement, fonts: Iterable[Path]) -> str:
    """Return a 32-digit hash of everything that determines the PDF. A file that contains this hash need not be rendered
    again.
    """
    account = statement.account
    inputs = [
        str(LAYOUT_VERSION),
        FPDF_VERSION,
        statement.period.month,
        statement.period.describe_cutoffs(),
        account.description,
        account.reference.text,
        account.id.hex(),
    ]
    inputs += [f"{path} {path.stat().st_size}" for path in fonts]
    return (
        hashlib.blake2b("\0".join(inputs).encode() + render_statement_csv(statement), digest_size=16)
        .hexdigest()
        .upper()
    )


def is_rendered(path: Path, fingerprint: str) -> bool:
    """Return whether the path already holds a complete PDF that was rendered from the inputs with this hash."""
    try:
        with path.open("rb") as file:
            file.seek(-min(TRAILER_BYTES, path.stat().st_size), os.SEEK_END)
            end = file.read()
    except OSError:
        return False
    return fingerprint.encode() in end and end.rstrip().endswith(b"%%EOF")


def find_font_files() -> list[Path]:
    """Return the DejaVu font files followed by those named in the environment, or nothing if DejaVu is not
    installed.
    """
    folder = _find_dejavu_folder()
    extra_fonts = (Path(file_name) for file_name in os.environ.get(FONTS_VARIABLE, "").split(os.pathsep) if file_name)
    return [] if folder is None else [*(folder / name for name in DEJAVU_FILES.values()), *extra_fonts]


def load_code_points(fonts: Sequence[Path]) -> set[int]:
    """Return the code points that a statement can show with these fonts."""
    code_points = set[int]() if fonts else set(range(0x100))
    for path in fonts:
        with TTFont(path, lazy=True, fontNumber=0) as font:
            code_points.update(font.getBestCmap() or ())
    return code_points | {ord("\n")}


def find_missing_characters(statement: MonthlyStatement, letters: Collection[int]) -> set[str]:
    """Return the statement's characters that no font covers."""
    account, names = statement.account, statement.names
    texts = [account.description, account.reference.text, names.get(account.id, "")]
    texts += [text for _, text in _list_printed_entries(statement)]
    return {character for character in set("".join(texts)) if ord(character) not in letters}


def render_pdf(statement: MonthlyStatement, fonts: Fonts | None = None) -> bytes:
    """Render the statement as a PDF file. `fonts` must not have been used for another statement."""
    fonts, account = fonts or Fonts(), statement.account
    printed_entries = _list_printed_entries(statement)
    texts = [text for _, text in printed_entries]
    fonts.restore_if_needed("".join([account.description, account.reference.text, *statement.names.values(), *texts]))
    page, period, scale = _StatementPdf(statement, fonts), statement.period, statement.ledger.scale
    page.add_page()
    page.write_row(
        [str(period.first), "", "opening balance", "", "", format_amount(statement.opening, scale)], style="B"
    )
    balance = statement.opening
    sums = [0, 0]
    for entry, text in printed_entries:
        amount = signed_amount(entry)
        balance += amount
        sums[amount > 0] += entry.amount
        out_and_in = (
            [format_amount(entry.amount, scale), ""] if amount < 0 else ["", format_amount(entry.amount, scale)]
        )
        dates = [str(period.find_business_day(entry.timestamp)), format_timestamp(entry.effective_at)[:10]]
        page.write_row([*dates, text, *out_and_in, format_amount(balance, scale)])
    totals = [format_amount(total, scale) for total in sums]
    page.write_row(
        [str(period.last), "", "closing balance", *totals, format_amount(statement.closing, scale)], style="B"
    )
    return bytes(page.output())


def _list_printed_entries(statement: MonthlyStatement) -> list[tuple[Entry, str]]:
    """Return the entries that moved money, each with its text."""
    entries = (entry for entry in statement.entries if entry.amount)
    return [(entry, _format_entry_text(entry, statement.names.get(entry.counter_account, ""))) for entry in entries]


def _format_entry_text(entry: Entry, counterparty: str) -> str:
    reference = entry.reference.text or (id_text(entry.reference) if any(entry.reference) else "")
    texts = [text for text in (entry.description, reference) if text]
    return "\n".join([*filter(None, [counterparty]), *(texts or [f"transfer {id_text(entry.transfer_id)}"])])


@cache
def _find_dejavu_folder() -> Path | None:
    """Return the folder that holds the DejaVu fonts, or None if they are not installed."""
    roots = (Path.home() / ".local", Path("/usr/local"), Path("/usr"))
    folders = (root / folder for root in roots for folder in FONT_FOLDERS)
    return next(
        (candidate for candidate in folders if all((candidate / name).is_file() for name in DEJAVU_FILES.values())),
        None,
    )
