"""Checks random scenarios or a script against the model of one group. Exits with 1 after a violation."""

import argparse
import gc
import logging
import multiprocessing
import sys
from collections import defaultdict
from contextlib import nullcontext
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

from tests.checker.lifecycle.histories import FEATURES, draw_seed_features
from tests.checker.minimize import minimize
from tests.checker.modes import MODES, PLANTED_FAULTS, plant
from tests.checker.scenario import parse_script

COMMAND: Final = "python -m tests.checker"
LISTED_SEEDS_MAX: Final = 10
SEARCHED_SEEDS_MAX: Final = 1_000_000


class SeedResult(NamedTuple):
    """The result of one seed, in a form that a worker process can return."""

    findings: list[str]
    has_failed: bool
    report: list[str]


def main(arguments: list[str] | None = None) -> int:
    """Check the given seeds or script, print the violations and a summary, and return the exit code."""
    options = _parse_arguments(arguments)
    seeds, findings, failures = _select_seeds(options), defaultdict[str, list[int]](list), 0
    with multiprocessing.get_context("fork").Pool(options.jobs) if options.jobs > 1 else nullcontext() as pool:
        results = (pool.imap if pool else map)(partial(_check_seed, options), seeds)
        for seed, result in zip(seeds, results, strict=True):
            failures += result.has_failed
            for line in result.report:
                print(line, flush=True)
            for finding in result.findings:
                findings[finding].append(seed)
    for finding, found_seeds in sorted(findings.items()):
        print(f"# {len(found_seeds):5}  {finding}  (seeds {' '.join(map(str, found_seeds[:LISTED_SEEDS_MAX]))})")
    print(f"# {len(seeds)} seeds, {failures} failed")
    return int(failures > 0 or not seeds)


def _parse_arguments(arguments: list[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog=COMMAND, description=__doc__)
    parser.add_argument("mode", choices=MODES, metavar="MODE", help="a key of MODES in tests/checker/modes.py")
    parser.add_argument("--seeds", type=int, default=1, help="the number of seeds (default: 1)")
    parser.add_argument("--seed", type=int, default=1, help="the first seed (default: 1)")
    parser.add_argument("--script", type=Path, help="run this script with each seed's message delays")
    parser.add_argument("--plant", choices=PLANTED_FAULTS, metavar="NAME", help="revert the fix of this past fault")
    parser.add_argument("--minimize", action="store_true", help="print a short script for each violation")
    parser.add_argument("--verbose", action="store_true", help="print the script of each seed")
    parser.add_argument("--jobs", type=int, default=1, help="the number of processes (default: 1)")
    features = {"nargs": "+", "default": [], "choices": sorted(map(str, FEATURES)), "metavar": "FEATURE"}
    parser.add_argument("--with", dest="wanted", **features, help="use only lifecycle seeds with these features")
    parser.add_argument("--without", **features, help="use only lifecycle seeds without these features")
    options = parser.parse_args(arguments)
    if options.seeds < 1:
        parser.error(f"--seeds must be at least 1; got {options.seeds}")
    if (options.wanted or options.without) and options.mode not in ("lifecycle", "direct-lifecycle"):
        parser.error(f"--with and --without need the mode lifecycle or direct-lifecycle; got {options.mode}")
    try:
        options.scenario = parse_script(options.script.read_text()) if options.script else None
    except (OSError, ValueError) as error:
        parser.error(f"cannot read the script {options.script}: {error}")
    return options


def _select_seeds(options: argparse.Namespace) -> list[int]:
    wanted, allowed = set(options.wanted), FEATURES - set(options.without)
    seeds = range(options.seed, options.seed + SEARCHED_SEEDS_MAX)
    return list(
        islice((seed for seed in seeds if wanted <= draw_seed_features(seed).enabled <= allowed), options.seeds)
    )


def _check_seed(options: argparse.Namespace, seed: int) -> SeedResult:
    mode = MODES[options.mode]
    scenario = options.scenario or mode.generate(seed)
    with plant(options.plant):
        history = mode.check(scenario, seed)
        if history.violation and options.minimize:
            history = minimize(history, partial(mode.check, seed=seed))
    violation, findings = history.violation, [f"known: {name}" for name in history.known]
    report = [history.format()] if options.verbose or (violation and options.minimize) else []
    if violation:
        findings.append(violation.kind)
        report.append(" ".join([f"# seed {seed}: {violation}", *getattr(violation, "__notes__", ())]))
    return SeedResult(findings, violation is not None, report)


if __name__ == "__main__":
    logging.disable(logging.CRITICAL)
    gc.set_threshold(20_000)
    gc.freeze()  # The garbage collector then skips everything imported so far.
    sys.exit(main())
