"""A statement as PDF, for people: any language, as far as the machine has its letters. The same bytes each time."""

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

from apps.common.values import amount_text, id_text
from apps.statements.monthly_statement import Statement, signed
from apps.statements.spreadsheet import csv_of
from engine.formatting import NS_PER_S, time_text
from postingengine import Entry

FONT_FOLDERS: Final = (
    "share/fonts/truetype/dejavu",
    "share/fonts/dejavu",
    "share/fonts/TTF",
    "share/fonts/dejavu-sans-fonts",
)
"""Where distributions keep DejaVu."""
FONTS: Final = {"": "DejaVuSans.ttf", "B": "DejaVuSans-Bold.ttf"}
FONTS_VARIABLE: Final = "POSTING_ENGINE_FONTS"
"""More fonts, for letters that DejaVu lacks, such as Chinese: their files, as in a PATH."""
PLAIN: Final = "Helvetica"
"""Where there is no DejaVu: it has Western European letters alone."""
MISSING: Final = "\N{REPLACEMENT CHARACTER}"
JOINED: Final = re.compile("[\u0300-\u036f\u0590-\u1cff\ua800-\uabff\ufb1d-\ufdff\ufe70-\ufefc]")
"""Letters that are joined, stacked, or written from right to left. Shaping takes five times as long."""
GREY: Final = 110
RULE_GREY: Final = 200
PAGES: Final = "{nb}"
"""Stands for how many pages there are, in the last line of each page alone: elsewhere somebody has written it."""
LINE_MM: Final = 4.2
GAP_MM: Final = 1
"""Between a text and the rules above and below it."""
TEXT_PT: Final = 8
SMALL_PT: Final = 7
TITLE_PT: Final = 15
MARGIN_MM: Final = 12


class Column(NamedTuple):
    """One of the table."""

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
LAYOUT: Final = 1
"""Raise it where the same statement looks different from now on."""
END_BYTES: Final = 1024
"""Of a file, where its identity stands."""
COMMON: Final = frozenset(
    {10, *range(0x20, 0x250), *range(0x370, 0x530), *range(0x2000, 0x2070), *range(0x20A0, 0x20C0), 0x2122, 0xFFFD}
)
"""Latin, Greek and Cyrillic letters, and signs of currencies."""
READ_TO_DRAW: Final = ("glyf", "hmtx", "post", "cmap", "loca", "maxp", "hhea", "OS/2", "name", "cvt ", "fpgm", "prep")
"""Tables of a font."""


class Fonts:
    """What there is to write in. Drawing takes out of them all letters that a statement lacks: each needs its own."""

    def __init__(self) -> None:
        self.family = PLAIN
        self.letters: set[int] = set()
        """Of all fonts."""
        self.files, self.others = font_files(), list[str]()
        self._is_small = False
        self.loaded = FPDF()
        if not self.files:
            return
        self.family = "own"
        self.others = [f"other{number}" for number in range(len(self.files) - len(FONTS))]
        named = [*((self.family, style) for style in FONTS), *((one, "") for one in self.others)]
        for (family, style), path in zip(named, self.files, strict=True):
            self.loaded.add_font(family, style, path)
        self.letters = set().union(*(one.cmap for one in self.loaded.fonts.values()))  # type: ignore[union-attr]

    def shrink(self) -> None:
        """Keep for most texts the common letters alone: what a font takes to draw goes by all that it has."""
        options = subset.Options(
            notdef_outline=True, recommended_glyphs=True, glyph_names=True, name_IDs=["*"], name_languages=["*"]
        )
        options.drop_tables += ["GDEF", "GPOS", "GSUB", "MATH", "FFTM", "kern"]
        for font in self._own():
            whole, kept = TTFont(font.ttffile, recalcTimestamp=False), io.BytesIO()
            chosen = subset.Subsetter(options)
            chosen.populate(unicodes=COMMON)
            chosen.subset(whole)
            whole.save(kept)
            whole.close()
            font.ttfont.close()
            font.ttfont = TTFont(kept, recalcTimestamp=False, lazy=True)
            for table in READ_TO_DRAW:
                if table in font.ttfont:
                    font.ttfont[table]
        self._is_small = True

    def fit(self, text: str) -> None:
        """Have all letters back where a text needs others."""
        if self._is_small and (JOINED.search(text) or not COMMON.issuperset(self.letters.intersection(map(ord, text)))):
            for font in self._own():
                font.ttfont = TTFont(font.ttffile, recalcTimestamp=False, lazy=True)

    def _own(self) -> list[TTFFont]:
        return [font for key, font in self.loaded.fonts.items() if key not in self.others and isinstance(font, TTFFont)]


class _Page(FPDF):
    """Sheets with the table's titles on top, and the account and their number at the bottom."""

    def __init__(self, statement: Statement, fonts: Fonts) -> None:
        super().__init__(format="A4")
        self.statement = statement
        self.family, self.letters = fonts.family, fonts.letters
        self.fonts.update(fonts.loaded.fonts)
        self.set_fallback_fonts(fonts.others, exact_match=False)
        self.identity = identity_of(statement, fonts.files)
        self.set_creation_date(datetime.fromtimestamp((statement.period.until_ns + 1) // NS_PER_S, UTC))
        self.set_title(f"Statement {statement.period.month}")
        self.set_margin(MARGIN_MM)
        self.set_auto_page_break(True, 2 * MARGIN_MM)

    def file_id(self) -> str:
        """Return what the format has for telling files apart."""
        return f"<{self.identity}><{self.identity}>"

    def header(self) -> None:
        """Begin a page."""
        self.alias_nb_pages("")
        if self.page_no() == 1:
            self._head()
        self.write_row([one.title for one in COLUMNS], grey=GREY)

    def footer(self) -> None:
        """End a page."""
        self.alias_nb_pages(PAGES)
        self._shape("")
        self.set_y(-1.5 * MARGIN_MM)
        self.set_font(self.family, size=SMALL_PT)
        self.set_text_color(GREY)
        self.cell(self.epw / 2, LINE_MM, id_text(self.statement.account.id))
        self.cell(self.epw / 2, LINE_MM, f"page {self.page_no()} of {PAGES}", align=Align.R)

    def write_row(self, cells: Sequence[str], *, style: str = "", grey: int = 0) -> None:
        """Write a line of the table, as high as its text needs, and a rule below it."""
        self.set_font(self.family, style, TEXT_PT)
        self.set_text_color(grey)
        text, column = self.shown(cells[TEXT_COLUMN]), COLUMNS[TEXT_COLUMN]
        self._shape(text)
        lines = self._lines(text, column)
        height_mm = self._height_mm(text, column) if lines is None else LINE_MM * len(lines)
        if self.will_page_break(GAP_MM + height_mm):  # else the next page would begin within the line
            self.add_page()
            self._shape(text)
            self.set_font(self.family, style, TEXT_PT)
            self.set_text_color(grey)
        top_mm = self.get_y() + GAP_MM
        self.set_y(top_mm)
        for number, (cell, one) in enumerate(zip(cells, COLUMNS, strict=True)):
            if number != TEXT_COLUMN:
                self._fitted(cell, one)
            elif lines is not None:
                for place, line in enumerate(lines):
                    self._draw(line, self.get_x() + self.c_margin, top_mm + place * LINE_MM)
                self.set_x(self.get_x() + one.width_mm)
            elif height_mm > LINE_MM:
                self.multi_cell(one.width_mm, LINE_MM, text, new_x=XPos.RIGHT, new_y=YPos.TOP, align=one.align)
            else:
                self.cell(one.width_mm, LINE_MM, text)
        self.set_draw_color(RULE_GREY)
        self.set_y(top_mm + height_mm + GAP_MM)
        self.line(self.l_margin, self.get_y(), self.l_margin + self.epw, self.get_y())

    def shown(self, text: str) -> str:
        """Return a text with a mark for each letter that no font has."""
        if self.family == PLAIN:
            return text.encode("latin-1", "replace").decode("latin-1")
        return "".join(one if one == "\n" or ord(one) in self.letters else MISSING for one in text)

    def _head(self) -> None:
        statement, account = self.statement, self.statement.account
        self.set_font(self.family, "B", TITLE_PT)
        self.set_text_color(0)
        self.cell(0, 9, f"Statement {statement.period.month}", new_x=XPos.LMARGIN, new_y=YPos.NEXT)
        reference = account.reference.text or (id_text(account.reference) if any(account.reference) else "")
        period = f"{statement.period.first} to {statement.period.last}, in {statement.ledger.code}"
        for words, style in (
            (statement.names.get(account.id, ""), "B"),
            (account.description, "B"),
            (reference, ""),
            (f"account {id_text(account.id)}", ""),
            (period, ""),
        ):
            if words:
                self.set_font(self.family, style, TEXT_PT + 1)
                self._shape(words)
                self.multi_cell(0, 5, self.shown(words), new_x=XPos.LMARGIN, new_y=YPos.NEXT, align=Align.L)
        self.ln(4)

    def _lines(self, text: str, column: Column) -> list[str] | None:
        """Return a text as it fits into its column; None if it has letters that are joined, or of other fonts: what the
        library does about these takes many times as long."""
        room_mm, found = column.width_mm - 2 * self.c_margin, list[str]()
        if not self._is_plain(text):
            return None
        for paragraph in text.split("\n"):
            line = ""
            for word in paragraph.split(" "):
                longer = f"{line} {word}" if line else word
                if line and self._width_mm(longer) > room_mm:
                    found.append(line)
                    longer = word
                while self._width_mm(longer) > room_mm and len(longer) > 1:
                    fits = next(
                        end
                        for end in range(len(longer) - 1, 0, -1)
                        if end == 1 or self._width_mm(longer[:end]) <= room_mm
                    )
                    found.append(longer[:fits])
                    longer = longer[fits:]
                line = longer
            found.append(line)
        return found

    def _is_plain(self, text: str) -> bool:
        font = self.current_font
        return not isinstance(font, TTFFont) or (
            not JOINED.search(text) and all(one == "\n" or ord(one) in font.cmap for one in text)
        )

    def _width_mm(self, text: str) -> float:
        font: Any = self.current_font
        widths = map(font.cw.__getitem__, map(ord, text) if isinstance(font, TTFFont) else text)
        return float(sum(widths) * self.font_size / 1000)

    def _draw(self, text: str, left_mm: float, top_mm: float) -> None:
        """Write a text in the middle of a line, as cells have it."""
        if text:
            self.text(left_mm, top_mm + LINE_MM / 2 + 0.3 * self.font_size, text)

    def _height_mm(self, text: str, column: Column) -> float:
        """Return how high a text is in its column."""
        if "\n" not in text and self.get_string_width(text) < column.width_mm - 2 * self.c_margin:
            return LINE_MM
        found: Any = self.multi_cell(
            column.width_mm, LINE_MM, text, align=column.align, dry_run=True, output=MethodReturnValue.HEIGHT
        )
        return float(found)

    def _shape(self, text: str) -> None:
        """Join letters where the next text needs that."""
        self.set_text_shaping(self.family != PLAIN and JOINED.search(text) is not None)

    def _fitted(self, cell: str, column: Column) -> None:
        """Write a number whole, narrower where it is long."""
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


def identity_of(statement: Statement, fonts: Iterable[Path]) -> str:
    """Return 32 digits for all that a file is made of: who finds them in one need not draw it again."""
    account = statement.account
    named = [
        str(LAYOUT),
        FPDF_VERSION,
        statement.period.month,
        account.description,
        account.reference.text,
        account.id.hex(),
    ]
    named += [f"{path} {path.stat().st_size}" for path in fonts]
    return hashlib.blake2b("\0".join(named).encode() + csv_of(statement), digest_size=16).hexdigest().upper()


def is_drawn(path: Path, identity: str) -> bool:
    """Whether a file is there, whole, and of this identity."""
    try:
        with path.open("rb") as file:
            file.seek(-min(END_BYTES, path.stat().st_size), os.SEEK_END)
            end = file.read()
    except OSError:
        return False
    return identity.encode() in end and end.rstrip().endswith(b"%%EOF")


def font_files() -> list[Path]:
    """Return the fonts that there are: DejaVu, and those that somebody named; none without DejaVu."""
    folder = _folder()
    others = (Path(one) for one in os.environ.get(FONTS_VARIABLE, "").split(os.pathsep) if one)
    return [] if folder is None else [*(folder / name for name in FONTS.values()), *others]


def letters_of(fonts: Sequence[Path]) -> set[int]:
    """Return the letters that statements can show in these fonts."""
    found = set[int]() if fonts else set(range(0x100))
    for path in fonts:
        with TTFont(path, lazy=True, fontNumber=0) as font:
            found.update(font.getBestCmap() or ())
    return found | {ord("\n")}


def lacking(statement: Statement, letters: Collection[int]) -> set[str]:
    """Return the letters of a statement that are drawn as a mark."""
    account, names = statement.account, statement.names
    texts = [account.description, account.reference.text, names.get(account.id, "")]
    texts += [_words(entry, names.get(entry.counter_account, "")) for entry in statement.entries]
    return {one for one in set("".join(texts)) if ord(one) not in letters}


def pdf_of(statement: Statement, fonts: Fonts | None = None) -> bytes:
    """Return the file. fonts: loaded for this one alone."""
    fonts, account = fonts or Fonts(), statement.account
    texts = [_words(entry, statement.names.get(entry.counter_account, "")) for entry in statement.entries]
    fonts.fit("".join([account.description, account.reference.text, *statement.names.values(), *texts]))
    page, period, scale = _Page(statement, fonts), statement.period, statement.ledger.scale
    page.add_page()
    page.write_row([str(period.first), "", "opening balance", "", "", amount_text(statement.opening, scale)], style="B")
    balance = statement.opening
    sums = [0, 0]
    for entry, words in zip(statement.entries, texts, strict=True):
        amount = signed(entry)
        balance += amount
        sums[amount > 0] += entry.amount
        moved = [amount_text(entry.amount, scale), ""] if amount < 0 else ["", amount_text(entry.amount, scale)]
        dates = [str(period.day_of(entry.timestamp)), time_text(entry.effective_at)[:10]]
        page.write_row([*dates, words, *moved, amount_text(balance, scale)])
    totals = [amount_text(one, scale) for one in sums]
    page.write_row([str(period.last), "", "closing balance", *totals, amount_text(statement.closing, scale)], style="B")
    return bytes(page.output())


def _words(entry: Entry, other: str) -> str:
    reference = entry.reference.text or (id_text(entry.reference) if any(entry.reference) else "")
    words = [one for one in (entry.description, reference) if one]
    return "\n".join([*filter(None, [other]), *(words or [f"transfer {id_text(entry.transfer_id)}"])])


@cache
def _folder() -> Path | None:
    """Return where DejaVu is; None if it is not installed."""
    roots = (Path.home() / ".local", Path("/usr/local"), Path("/usr"))
    folders = (root / folder for root in roots for folder in FONT_FOLDERS)
    return next((one for one in folders if all((one / name).is_file() for name in FONTS.values())), None)
