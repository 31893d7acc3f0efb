"""Compares random histories with the model while the cluster changes. Exits with 1 if any response differs."""

import argparse
import gc
import logging
import sys
from itertools import islice
from pathlib import Path

from chaos.generator.operations import Opening
from tests.equality.lifecycle.histories import FEATURES, History, draw_seed_features, generate_history, parse_history
from tests.equality.lifecycle.planted_faults import PLANTED_FAULTS, plant
from tests.equality.lifecycle.runner import find_violation
from tests.equality.lifecycle.violations import Violation

SEARCHED_SEEDS_MAX = 1_000_000


def main(arguments: list[str] | None = None) -> int:
    """Check the given seeds or script, print each violation, and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.equality.lifecycle", description=__doc__)
    parser.add_argument("--seeds", type=int, default=1, help="the number of seeds (default: 1)")
    parser.add_argument("--seed", type=int, default=1, help="the first seed (default: 1)")
    features = {"nargs": "+", "default": [], "choices": sorted(map(str, FEATURES)), "metavar": "FEATURE"}
    parser.add_argument("--with", dest="wanted", **features, help="skip the seeds that lack one of these features")
    parser.add_argument("--without", **features, help="skip the seeds that have one of these features")
    parser.add_argument("--script", type=Path, help="check this script instead of random histories")
    parser.add_argument("--plant", choices=PLANTED_FAULTS, help="plant this fault in the servers")
    parser.add_argument("--minimize", action="store_true", help="print a short script for each violation")
    options = parser.parse_args(arguments)
    seeds = (
        seed
        for seed in range(options.seed, options.seed + SEARCHED_SEEDS_MAX)
        if set(options.wanted) <= draw_seed_features(seed).enabled <= FEATURES - set(options.without)
    )
    runs = failures = 0
    with plant(options.plant):
        for seed in islice(seeds, options.seeds):
            history = parse_history(options.script.read_text()) if options.script else generate_history(seed)
            violation, runs = find_violation(history, seed), runs + 1
            if violation is not None:
                failures += 1
                if options.minimize:
                    history, violation = minimize(history, violation, seed)
                    print(history)
                print(f"# seed {seed}: {violation}", *getattr(violation, "__notes__", ()), flush=True)
    print(f"# {runs} seeds, {failures} failed")
    return int(failures > 0 or not runs)


def minimize(history: History, violation: Violation, seed: int) -> tuple[History, Violation]:
    """Remove ever shorter ranges of operations, except openings, while the same kind of violation remains."""
    size = len(history.operations)
    while size := size // 2:
        for end in range(len(history.operations), 0, -size):
            operations = tuple(
                operation
                for index, operation in enumerate(history.operations)
                if isinstance(operation, Opening) or not end - size <= index < end
            )
            shorter = history._replace(operations=operations)
            if shorter != history and (other := find_violation(shorter, seed)) and other.kind == violation.kind:
                history, violation = shorter, other
    return history, violation


if __name__ == "__main__":
    logging.disable(logging.CRITICAL)
    gc.set_threshold(20_000)
    gc.freeze()  # The garbage collector then skips everything imported so far.
    sys.exit(main())
