"""The options with which every command that reads tables settles their quotes, markers for null and sheets."""

import click

from operations.files.csv_tables import QUOTE_MODES

quotes_option = click.option(
    "--quotes",
    type=click.Choice(QUOTE_MODES),
    help="Whether quotes enclose cells (csv) or are ordinary characters (text), if a CSV file is ambiguous.",
)
null_option = click.option(
    "--null",
    "nulls",
    multiple=True,
    help="Text that means an empty cell, such as NULL, or '' if such words are text. May be repeated.",
)
sheet_option = click.option("--sheet", help="The sheet to read, if an .xlsx workbook has several with amounts.")
