"""Runs the checkout beside a commit, and lists every difference in labels, readers, training and signatures.

docs/contributing/benchmark.md says what it compares, and `--help` lists its options.
"""

import sys
import traceback

from tests.benchmarks.comparison.exit_codes import FAILED

if __name__ == "__main__":
    try:
        from tests.benchmarks.comparison import command  # it imports the checkout, which may be broken

        sys.exit(command.run())
    except Exception:  # Python would exit with 1, which stands for a difference
        traceback.print_exc()
        sys.exit(FAILED)
