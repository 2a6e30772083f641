"""`make fuzz`: give each decoder generated inputs, and fail on an undeclared error or on memory that grows."""

import argparse
import multiprocessing
import resource
import sys
import time
import traceback
from concurrent.futures import ProcessPoolExecutor
from itertools import islice

from tests.fuzz.fuzz_decoders import DECODERS, feed
from tests.fuzz.fuzz_inputs import generate

GROWTH_MIB_MAX = 16
ADDRESS_SPACE_BYTES = 2 * 1024**3  # so that an allocation for a length that lies fails, even if it is never touched
PROGRESS_SECONDS = 10
STEP = 10_000
ROW = "{:<20} {:>11} {:>11} {:>11} {:>8} {:>11}  {}"


def peak_mib() -> float:
    """Return the peak memory use of this process."""
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / (1024**2 if sys.platform == "darwin" else 1024)


def fuzz(name: str, count: int, seed: int) -> bool:
    """Fuzz one decoder in a process of its own, print its row, and return whether it has passed."""
    if sys.platform == "linux":
        resource.setrlimit(resource.RLIMIT_AS, (ADDRESS_SPACE_BYTES, ADDRESS_SPACE_BYTES))
    inputs = generate(DECODERS[name].samples, f"{name} {seed}")
    began = shown = time.monotonic()
    before, done, taken, trouble = peak_mib(), 0, 0, ""
    while done < count and not trouble:
        step = min(STEP, count - done)
        try:
            taken += feed(name, islice(inputs, step))
            done += step
        except Exception as error:
            traceback.print_exc(limit=-4)
            trouble = f"UNDECLARED {type(error).__name__}"
        if peak_mib() - before > GROWTH_MIB_MAX:
            trouble = "MEMORY GROWS"
        if (now := time.monotonic()) - shown >= PROGRESS_SECONDS and not trouble:
            shown, left = now, (now - began) * (count - done) / done
            print(f"  {name}: {done:,} of {count:,}, {left:.0f} s left", file=sys.stderr, flush=True)
    counts = (f"{each:,}" for each in (done, taken, done - taken))
    seconds, growth = f"{time.monotonic() - began:.1f}", f"{peak_mib() - before:.1f}"
    print(ROW.format(name, *counts, seconds, growth, trouble or "ok"), flush=True)
    return not trouble


def main() -> int:
    """Fuzz the decoders that the arguments name, and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("decoders", nargs="*", default=[*DECODERS], help="all unless given")
    parser.add_argument("--inputs", type=int, default=10**7, help="for each decoder")
    parser.add_argument("--seed", type=int, default=7)
    parser.add_argument("--jobs", type=int, default=multiprocessing.cpu_count())
    given = parser.parse_args()
    if min(given.inputs, given.jobs) < 1 or not DECODERS.keys() >= set(given.decoders):
        parser.error(f"give at least one input and one job, and decoders among: {' '.join(DECODERS)}")
    print(ROW.format("decoder", "inputs", "taken", "refused", "seconds", "growth MiB", "verdict"), flush=True)
    with ProcessPoolExecutor(given.jobs, multiprocessing.get_context("spawn"), max_tasks_per_child=1) as pool:
        runs = [pool.submit(fuzz, name, given.inputs, given.seed) for name in given.decoders]
        failed = sum(not run.result() for run in runs)
    print(f"seed {given.seed}: {len(runs) - failed} of {len(runs)} decoders passed")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main())
