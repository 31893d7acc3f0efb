"""Plays scripts on one group and on several, and prints the differences."""

import argparse
import logging
import sys
from pathlib import Path

from tests.equality.acts import read_lines
from tests.equality.play import play
from tests.equality.scripts import places


def main() -> int:
    """Play the given scripts, and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.equality", description=__doc__)
    parser.add_argument("scripts", nargs="+", type=Path)
    logging.disable(logging.CRITICAL)
    return 1 if sum(map(print_responses, parser.parse_args().scripts)) else 0


def print_responses(path: Path) -> int:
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
