"""Measures the time, memory and disk that `posting-engine import history` needs for generated transfers."""

import os
import re
import resource
import sys
import tempfile
import time
from pathlib import Path
from typing import Final

import click
import numpy as np

ACCOUNTS: Final = 10_000
START: Final = np.datetime64("2015-01-01", "us")
SPAN: Final = np.datetime64("2025-01-01", "us") - START
CENTS_MAX: Final = 99_999
CHUNK_ROWS: Final = 8192
IGNORED_TITLES: Final = ",status,currency_code,channel,deleted_at"
IGNORED_CELLS: Final = (",posted,EUR,web,", ",posted,EUR,branch,", ",settled,EUR,app,")


def write_files(folder: Path, rows: int, *, has_times: bool, has_ignored_columns: bool) -> None:
    """Write ten years of transfers with distinct descriptions, their accounts and their final balances."""
    generator, balances = np.random.default_rng(1), np.zeros(ACCOUNTS, np.int64)
    names = np.array([f"customer:{number}" for number in range(ACCOUNTS)], object)
    amounts = np.array([f"{cents // 100}.{cents % 100:02}" for cents in range(CENTS_MAX + 1)], object)
    ignored_cells = IGNORED_CELLS if has_ignored_columns else ("",)
    endings = np.array(
        [f" of customer {number}{ignored_cells[number % len(ignored_cells)]}\n" for number in range(ACCOUNTS)], object
    )
    with (folder / "transfers.csv").open("w") as file:
        file.write(f"id,booked_at,debit,credit,amount,description{IGNORED_TITLES * has_ignored_columns}\n")
        for first in range(1, rows + 1, CHUNK_ROWS):
            numbers = np.arange(first, min(first + CHUNK_ROWS, rows + 1))
            debits, cents = (generator.integers(*ends, len(numbers)) for ends in ((0, ACCOUNTS), (1, CENTS_MAX + 1)))
            credits = (debits + generator.integers(1, ACCOUNTS, len(numbers))) % ACCOUNTS
            np.subtract.at(balances, debits, cents)
            np.add.at(balances, credits, cents)
            times = np.datetime_as_string(START + numbers * (SPAN // rows), "us" if has_times else "D").tolist()
            columns = map(str, numbers.tolist()), times, names[debits], names[credits], amounts[cents], endings[debits]
            file.writelines(
                f"{number},{booked},{debit},{credit},{amount},Invoice {number}{ending}"
                for number, booked, debit, credit, amount, ending in zip(*columns, strict=True)
            )
    (folder / "accounts.csv").write_text("id\n" + "".join(f"customer:{number}\n" for number in range(ACCOUNTS)))
    lines = (f"customer:{number},{balance}\n" for number, balance in enumerate(balances))
    (folder / "balances.csv").write_text("account,balance_minor\n" + "".join(lines))


def measure(command: list[str]) -> tuple[float, resource.struct_rusage, int]:
    """Run a command, and return its seconds, its usage, and its sampled peak memory without mapped files in KiB."""
    started_s, heap_kib = time.monotonic(), 0
    pid = os.posix_spawn(command[0], command, os.environ, file_actions=[(os.POSIX_SPAWN_DUP2, 2, 1)])
    while not (result := os.wait4(pid, os.WNOHANG))[0]:
        sizes = re.findall(r"RssAnon:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())
        heap_kib = max([heap_kib, *map(int, sizes)])
        time.sleep(0.05)
    if result[1]:
        raise click.ClickException("the import failed: see its output above")
    return time.monotonic() - started_s, result[2], heap_kib


@click.command()
@click.option("--rows", "sizes", type=click.IntRange(1), multiple=True, default=(1_000_000, 10_000_000))
@click.option("--groups", type=click.IntRange(1), default=1)
@click.option("--replicas", type=click.IntRange(1), default=1)
@click.option("--times/--dates", "has_times", default=True, help="Give each row its own time, or only a date.")
@click.option("--ignored-columns", "has_ignored_columns", is_flag=True, help="Add four columns that are only checked.")
def main(sizes: tuple[int, ...], groups: int, replicas: int, has_times: bool, has_ignored_columns: bool) -> None:
    """Import generated files of each size, and print one line per size."""
    for rows in sizes:
        with tempfile.TemporaryDirectory(prefix="posting-engine-import-") as name:
            folder = Path(name)
            write_files(folder, rows, has_times=has_times, has_ignored_columns=has_ignored_columns)
            command = [sys.executable, "-m", "cli", "import", "history", f"--to={folder}/data", "--ledger=EUR:2"]
            command += [f"--{kind}={folder}/{kind}.csv" for kind in ("accounts", "transfers", "balances")]
            command += [f"--groups={groups}", f"--replicas={replicas}"]
            elapsed_s, usage, heap_kib = measure(command)
            replica_bytes, work_bytes = (
                sum(file.stat().st_size for file in folder.glob(f"data/{part}/**/*"))
                for part in ("group-*/a/[sv]*", ".import")
            )
            click.echo(
                f"{rows} rows, {groups} groups: {elapsed_s:.1f} s, {usage.ru_utime + usage.ru_stime:.1f} CPU s, "
                f"{heap_kib * 1024 // 10**6} MB of memory, {usage.ru_maxrss * 1024 // 10**6} MB with mapped files; "
                f"bytes per row: {replica_bytes // rows} in one copy "
                f"of the data, {work_bytes // rows} in working files"
            )


if __name__ == "__main__":
    main()
