"""Run the application with a range of seeds, and print each failure and a summary. `make application` calls this."""

import sys

from tests.application.scenario import run_seed
from tests.support.seed_runs import run_seeds

if __name__ == "__main__":
    sys.exit(run_seeds(run_seed, __doc__))
