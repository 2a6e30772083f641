"""Deploy random versions of a class with a range of seeds, and print a summary. `make class-versions` calls this."""

import sys

from tests.class_versions.scenario import run_seed
from tests.support.seed_runs import run_seeds

if __name__ == "__main__":
    sys.exit(run_seeds(run_seed, __doc__))
