"""Runs the timing test on more seeds: `python -m tests.timing --seed 100 --seconds 60`."""

import argparse
import itertools
import sys
import time
import traceback

import torch

from tests.timing.interleavings import check_program, draw_program


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--seconds", type=float, default=30, help="start no program after this much CPU time")
    parser.add_argument("--only", nargs="+", help="the names of programs to run again")
    parser.add_argument("--stop", action="store_true", help="stop at the first failure")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    start, interleavings, failures = time.process_time(), 0, 0
    for name in arguments.only or (f"{arguments.seed}:{index}" for index in itertools.count()):
        program = draw_program(name)
        try:
            interleavings += check_program(program)
        except Exception as error:
            failures += 1
            details = traceback.format_exc() if arguments.only else f"{type(error).__name__}: {error}"
            print(f"python -m tests.timing --only {name}", program, details, "", sep="\n", flush=True)
        if (failures and arguments.stop) or time.process_time() - start > arguments.seconds:
            break
    print(f"{interleavings} interleavings passed and {failures} failed, in {time.process_time() - start:.0f} s of CPU")
    return failures > 0


if __name__ == "__main__":
    sys.exit(main())
