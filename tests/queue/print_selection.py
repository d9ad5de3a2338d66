"""Prints what the arguments of tests/all select.

The output has one line for each group of checks, one for each thing that the scenarios need, and `scenario NAME [BUILD]`
for each scenario, in the order in which they start.
"""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent / "rig"))

from suite.selection import Suite, select

if __name__ == "__main__":
    suite = Suite()
    print(*suite.describe(select(suite, sys.argv[1:])), sep="\n")
