"""Run three versions side by side with a range of seeds, and print a summary. `make index-versions` calls this."""

import sys

from tests.index_versions.scenario import run_seed
from tests.support.seed_runs import run_seeds

if __name__ == "__main__":
    sys.exit(run_seeds(run_seed, __doc__, one_version="let nothing bypass the indexes"))
