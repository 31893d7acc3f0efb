"""Searches for interleavings in which several groups respond unlike one group. Exits with 1 if it finds a new one."""

import argparse
import gc
import logging
import multiprocessing
import os
import sys
from collections import defaultdict
from functools import partial
from pathlib import Path
from typing import NamedTuple

from tests.interleavings.checker import sweep
from tests.interleavings.known_differences import KNOWN_DIFFERENCES
from tests.interleavings.minimize import minimize
from tests.interleavings.planted_faults import PLANTED_FAULTS, plant
from tests.interleavings.scenario import parse_script
from tests.interleavings.schedules import generate_scenario

COMMAND = "python -m tests.interleavings"
LISTED_SEEDS_MAX = 6


class SeedResult(NamedTuple):
    """The result of sweeping one seed's scenario."""

    seed: int
    runs: int
    known: set[str]
    violation_kind: str = ""
    report: str = ""


def main(arguments: list[str] | None = None) -> int:
    """Check the given seeds or script, print the failures and a summary, and return the exit code."""
    options = _parse_arguments(arguments)
    seeds = range(options.seed, options.seed + (1 if options.script else options.seeds))
    work = partial(_check_seed, options)
    findings, runs, failures = defaultdict[str, list[int]](list), 0, 0
    with (
        multiprocessing.get_context("fork").Pool(min(options.jobs, len(seeds)))
        if options.jobs > 1
        else _InProcess() as pool
    ):
        for result in pool.imap(work, seeds):
            runs, failures = runs + result.runs, failures + bool(result.violation_kind)
            if result.report:
                print(result.report, flush=True)
            if result.violation_kind:
                findings[f"NEW    {result.violation_kind}"].append(result.seed)
            for name in result.known:
                findings[f"known  {name}"].append(result.seed)
    for finding, found_seeds in sorted(findings.items()):
        print(f"{len(found_seeds):5}  {finding}  (seeds {' '.join(map(str, found_seeds[:LISTED_SEEDS_MAX]))})")
    print(f"{len(seeds)} seeds, {runs} runs, {failures} seeds failed")
    return 1 if failures else 0


class _InProcess:
    """Stands in for a process pool, so that a single job can be debugged and patched."""

    imap = staticmethod(map)

    def __enter__(self) -> "_InProcess":
        return self

    def __exit__(self, *_: object) -> None:
        """Release nothing."""


def _parse_arguments(arguments: list[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog=COMMAND, description=__doc__)
    parser.add_argument("--seeds", type=int, default=100, help="the number of seeds (default: 100)")
    parser.add_argument("--seed", type=int, default=1, help="the first seed (default: 1)")
    parser.add_argument("--script", type=Path, help="check this script instead of random scenarios")
    parser.add_argument(
        "--forbid",
        action="append",
        default=[],
        choices=[known.name for known in KNOWN_DIFFERENCES],
        metavar="NAME",
        help="treat this known difference as a failure; may be repeated",
    )
    parser.add_argument("--plant", choices=PLANTED_FAULTS, metavar="NAME", help="revert the fix of this past fault")
    parser.add_argument("--brief", action="store_true", help="print one line per failure instead of minimizing it")
    parser.add_argument("--verbose", action="store_true", help="print the history of every run")
    parser.add_argument("--jobs", type=int, default=os.cpu_count() or 1, help="the number of processes")
    options = parser.parse_args(arguments)
    if options.seeds < 1:
        parser.error(f"--seeds must be at least 1; got {options.seeds}")
    try:
        options.scenario = parse_script(options.script.read_text()) if options.script else None
    except (OSError, ValueError) as error:
        parser.error(f"cannot read the script {options.script}: {error}")
    return options


def _check_seed(options: argparse.Namespace, seed: int) -> SeedResult:
    with plant(options.plant):
        return _sweep_seed(options, seed)


def _sweep_seed(options: argparse.Namespace, seed: int) -> SeedResult:
    allowed = [known for known in KNOWN_DIFFERENCES if known.name not in options.forbid]
    runs, known_names = 0, set[str]()
    for verdict in sweep(options.scenario or generate_scenario(seed), seed, allowed):
        runs += 1
        known_names |= {known.name for known in verdict.known}
        if options.verbose:
            print(f"{verdict.history.format()}\n# known: {sorted(known.name for known in verdict.known)}\n")
        if verdict.violation is None:
            continue
        report = f"seed {seed}: {verdict.violation.description}"
        if not options.brief:
            smallest = minimize(verdict, seed, allowed)
            assert smallest.violation is not None
            words = [COMMAND, f"--script {options.script}" if options.script else "--seeds 1", f"--seed {seed}"]
            words += [f"--plant {options.plant}"] if options.plant else []
            command = " ".join(words + [f"--forbid {name}" for name in options.forbid])
            report = f"# seed {seed}: {smallest.violation.description}\n{smallest.history.format()}\n# {command}\n"
        return SeedResult(seed, runs, known_names, verdict.violation.kind, report)
    return SeedResult(seed, runs, known_names)


if __name__ == "__main__":
    logging.disable(logging.CRITICAL)
    gc.set_threshold(20_000)
    gc.freeze()  # The garbage collector then skips everything imported so far.
    sys.exit(main())
