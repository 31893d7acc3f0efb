"""The options with which every command that reads CSV files settles their quotes and their markers for null."""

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
