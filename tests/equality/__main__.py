"""Checks whether account placement changes the responses to a history.

`python -m tests.equality FILE...` plays scripts on one group and on several, and prints the differences.

`python -m tests.equality --seeds N --seed FIRST` plays random histories. The last line counts the differences.
"""

import argparse
import gc
import logging
import multiprocessing
import os
import sys
from pathlib import Path

from engine.exit_codes import EngineStopped
from tests.equality.acts import read_lines
from tests.equality.comparing import Difference, first_difference
from tests.equality.play import play
from tests.equality.scripts import places


def main() -> int:
    """Play the given scripts or random seeds, and return the exit code."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.equality", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("files", nargs="*", type=Path, help="scripts")
    parser.add_argument("--seeds", type=int, default=100, help="how many")
    parser.add_argument("--seed", type=int, default=1, help="the first")
    parser.add_argument("--whole", action="store_true", help="do not look for a smaller history: count only")
    parser.add_argument("--jobs", type=int, default=os.cpu_count() or 1, help="processes")
    options = parser.parse_args()
    logging.disable(logging.CRITICAL)
    if options.files:
        return 1 if sum(map(tell_script, options.files)) else 0
    seeds = range(options.seed, options.seed + options.seeds)
    work = [(seed, not options.whole) for seed in seeds]
    gc.freeze()  # the garbage collector then skips everything imported so far
    with multiprocessing.get_context("fork").Pool(max(1, min(options.jobs, options.seeds))) as pool:
        bad, known = map(sum, zip(*pool.imap(tell_seed, work), strict=True))
    print(f"{options.seeds} histories, {bad} end otherwise where accounts live apart, {known} as the open list says")
    return 1 if bad else 0


def tell_seed(work: tuple[int, bool]) -> tuple[bool, bool]:
    """Print the first difference in a random history and the command that replays it.

    Returns whether the history has a new difference, and whether it has only known differences.
    """
    seed, is_small = work
    known = list[Difference]()
    try:
        found = first_difference(seed, is_small=is_small, known=known)
    except EngineStopped as stopped:  # the pool cannot pass this exception to the parent and would hang
        print(f"seed {seed}: {stopped}", flush=True)
        return True, False
    for one in dict.fromkeys(one.kind for one in known):
        print(f"seed {seed}, known: {one}", flush=True)
    if found is not None:
        print(f"seed {seed}: {found.kind}" + f"\n{found}" * is_small)
        print(f"replay: python -m tests.equality --seeds 1 --seed {seed}\n", flush=True)
    return found is not None, found is None and bool(known)


def tell_script(path: Path) -> int:
    """Print each line's responses, with their layouts if they differ, and return the number of wrong lines."""
    lines, wrong = read_lines(path.read_text()), 0
    layouts = places(lines)
    answers = [play(lines, layout) for layout in layouts]
    print(f"{path.stem}:")
    for at, line in enumerate(lines):
        told: dict[str, list[str]] = {}
        for layout, found in zip(layouts, answers, strict=True):
            told.setdefault(found[at], []).append(str(layout))
        differs = set(told) != {answers[0][at] if line.right is None else line.right}
        wrong += differs
        print(f"{'!' if differs else ' '} {line}")
        for answer, where in told.items():
            if differs:
                print(f"      {answer or 'nothing'}    where {' or '.join(where)}")
            elif answer and line.right is None:
                print(f"      {answer}")
    return wrong


if __name__ == "__main__":
    sys.exit(main())
