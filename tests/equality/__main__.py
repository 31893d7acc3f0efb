"""Whether accounts can be told to live apart.

`python -m tests.equality FILE...` plays scripts with their accounts together and apart, and tells what differs.
`python -m tests.equality --seeds N --seed FIRST` does so with random histories; the last line counts the differences.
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
from tests.equality.histories import Writer
from tests.equality.play import play
from tests.equality.scripts import places
from tests.equality.seen_histories import SeenWriter
from tests.equality.split_histories import BalancingWriter, FreeingWriter, SplitWriter

ACTS = 14
WRITERS = {"": Writer, "split": SplitWriter, "seen": SeenWriter, "balancing": BalancingWriter, "freeing": FreeingWriter}


def main() -> int:
    """Play scripts, or seeds."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.equality", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("files", nargs="*", type=Path, help="scripts")
    parser.add_argument("--seeds", type=int, default=100, help="how many")
    parser.add_argument("--seed", type=int, default=1, help="the first")
    parser.add_argument("--acts", type=int, default=ACTS, help="how long each history is")
    parser.add_argument("--split", action="store_true", help="of split accounts with limits")
    parser.add_argument("--balancing", action="store_true", help="of split accounts that are balanced")
    parser.add_argument("--freeing", action="store_true", help="of chains that spend what they free of a split account")
    parser.add_argument("--seen", action="store_true", help="with everything that callers see, in any weather")
    parser.add_argument("--whole", action="store_true", help="do not look for a smaller history: count only")
    parser.add_argument("--jobs", type=int, default=os.cpu_count() or 1, help="processes")
    options = parser.parse_args()
    logging.disable(logging.CRITICAL)
    if options.files:
        return 1 if sum(map(tell_script, options.files)) else 0
    kind = next((one for one in WRITERS if one and getattr(options, one)), "")
    seeds = range(options.seed, options.seed + options.seeds)
    work = [(seed, options.acts, kind, not options.whole) for seed in seeds]
    gc.freeze()  # what is imported by now is not looked through for garbage again
    with multiprocessing.Pool(max(1, min(options.jobs, options.seeds))) as pool:
        bad, known = map(sum, zip(*pool.imap(tell_seed, work), strict=True))
    print(f"{options.seeds} histories, {bad} end otherwise where accounts live apart, {known} as the open list says")
    return 1 if bad else 0


def tell_seed(work: tuple[int, int, str, bool]) -> tuple[bool, bool]:
    """Tell where a random history differs, and how to see it again; return whether it does, or only in known ways."""
    seed, acts, kind, is_small = work
    known = list[Difference]()
    try:
        found = first_difference(seed, acts, WRITERS[kind], is_small=is_small, known=known)
    except EngineStopped as stopped:  # the pool could not hand it over, and would wait for ever
        print(f"seed {seed}: {stopped}", flush=True)
        return True, False
    for one in dict.fromkeys(one.kind for one in known):
        print(f"seed {seed}, known: {one}", flush=True)
    if found is not None:
        print(f"seed {seed}: {found.kind}" + f"\n{found}" * is_small)
        option = f" --{kind}" if kind else ""
        print(f"replay: python -m tests.equality --seeds 1 --seed {seed} --acts {acts}{option}\n", flush=True)
    return found is not None, found is None and bool(known)


def tell_script(path: Path) -> int:
    """Tell each line's answers, and where each was given unless all are one; return how many lines went wrong."""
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
