"""Run random programs outside pytest, and exit with 1 if any fails."""

import argparse
import itertools
import sys
import time
from collections import Counter

from tests import conftest  # noqa: F401  (it sets the variables that torch reads on import)
from tests.random_programs.runner import KINDS, find_failure, list_names
from tests.support import ranks
from tests.support.releases import find_excluded_feature


def parse_arguments():
    parser = argparse.ArgumentParser(prog="python -m tests.random_programs", description=__doc__)
    parser.add_argument("--seed", type=int, default=0, help="the seed whose programs run")
    parser.add_argument("--seconds", type=float, help="continue with the following seeds for this long")
    parser.add_argument("--only", nargs="+", metavar="NAME", help=f"programs, as in real:0:7, or of {', '.join(KINDS)}")
    parser.add_argument("--stop", action="store_true", help="stop at the first failure")
    arguments = parser.parse_args()
    for name in arguments.only or ():
        if name.partition(":")[0] not in KINDS:
            parser.error(f"--only: expected a name that starts with one of {', '.join(KINDS)}, got {name!r}")
    return arguments


def generate_names(arguments):
    selection = arguments.only or list(KINDS)
    kinds = [name for name in selection if name in KINDS]
    yield from (name for name in selection if name not in KINDS)
    if not kinds:
        return
    seeds = [arguments.seed] if arguments.seconds is None else itertools.count(arguments.seed)
    for seed in seeds:
        for kind in kinds:
            yield from list_names(kind, seed)


def run_programs(arguments):
    """Print each failure, and return how many programs have passed, failed and been skipped."""
    counts, start = Counter(passed=0, failed=0, skipped=0), time.monotonic()
    for name in generate_names(arguments):
        failure = find_failure(name)
        if failure is None:
            counts["passed"] += 1
        elif find_excluded_feature(failure):
            counts["skipped"] += 1
        else:
            counts["failed"] += 1
            print(failure, end="\n\n", flush=True)
        if arguments.stop and counts["failed"]:
            break
        if arguments.seconds is not None and time.monotonic() - start > arguments.seconds:
            break
    return counts


def main():
    arguments = parse_arguments()
    ranks.prepare()
    try:
        counts = run_programs(arguments)
    finally:
        ranks.close()
    print(", ".join(f"{count} {outcome}" for outcome, count in counts.items()))
    return 1 if counts["failed"] else 0


if __name__ == "__main__":
    sys.exit(main())
