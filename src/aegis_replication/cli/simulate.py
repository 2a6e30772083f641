"""The commands `aegis simulate` and `aegis replay`: simulate clusters with faults, and replay a failed run."""

from pathlib import Path
from typing import Any

import msgspec

from aegis_replication.cli import exit_codes
from aegis_replication.cli.new_file import refuse_stdout_path
from aegis_replication.cli.options import FORMAT, Flag, Format, make_command
from aegis_replication.cli.output import print_bytes, print_record, print_rows, say, shell_quote
from aegis_replication.cli.progress import progress
from aegis_replication.errors import InvalidArgument
from aegis_replication.simulation.driver import Report, Violation
from aegis_replication.simulation.mutants import MUTANTS
from aegis_replication.simulation.run import load_recording, run_many, save_recording
from aegis_replication.simulation.run import replay as play_again
from aegis_replication.simulation.scenarios import SCENARIOS

app = make_command(
    "simulate",
    "aegis simulate --seeds 500",
    "aegis simulate --seed 7 -o json",
    "aegis simulate --scenario list",
    "aegis simulate --shards 8 --seeds 200",
    "aegis simulate --transactions --seeds 300",
    "aegis simulate --crdt --seeds 300",
    "aegis simulate --mutant list",
    "aegis simulate --mutant NAME --seeds 200",
    "aegis simulate --machine package.module:Class --seeds 100",
    "aegis simulate --seeds 100 --record run.json && echo good || aegis replay run.json",
)
_FAILURES_SHOWN_MAX = 5

replay_app = make_command("replay", "aegis replay run.json", "aegis replay run.json --last 2000")


@app.default
def simulate(
    *,
    seeds: int | None = None,
    seed: int | None = None,
    first_seed: int = 0,
    scenario: str | None = None,
    shards: int | None = None,
    transactions: Flag = False,
    crdt: Flag = False,
    mutant: str | None = None,
    machine: str | None = None,
    workers: int = 2,
    stop_at_first: Flag = False,
    record: Path | None = None,
    format: Format = FORMAT,
) -> int:
    """Run the production engine and log on simulated time, network and disks, with faults, and check all invariants.

    The exit code is 1 if an invariant is violated, or if a cluster doesn't recover after the faults end.

    Parameters
    ----------
    seeds
        The number of runs, each with a different seed. Default: 100, unless --seed is given.
    seed
        Perform a single run with this seed.
    first_seed
        The seed of the first run, with --seeds.
    scenario
        The scenario to run, or "list" to list the scenarios. Default: the scenario of --mutant, or "replication".
    shards
        Simulate clusters with this many shards, which split while nodes are added, drained, lost and replaced.
    transactions
        Run cross-shard transactions, with clients that stall or crash midway. Uses 3 shards unless --shards is given.
    crdt
        Update CRDT objects on five nodes, with 30% packet loss, partitions, crashes, and disks restored from old
        copies.
    mutant
        Inject this known bug, which the simulation is expected to detect, with exit code 1. Use "list" to list the
        mutants.
    machine
        Simulate your own StateMachine instead of the key-value machine, given as package.module:Class or
        path/to/file.py:Class. Its commands needn't be deterministic, but its queries must depend only on the state and
        their arguments. With --shards, instances of the class are distributed over the shards.
    workers
        The number of worker processes.
    stop_at_first
        Stop at the first violation.
    record
        Write the first failed run to this file, for `aegis replay`.
    """
    if scenario == "list":
        rows = [{"name": name, "summary": each.summary} for name, each in SCENARIOS.items()]
        print_rows(rows, format.output, columns=["name", "summary"])
        return exit_codes.OK
    if mutant == "list":
        rows = [{"name": each.name, "leaves_out": each.leaves_out} for each in MUTANTS]
        print_rows(rows, format.output, columns=["name", "leaves_out"], titles={"leaves_out": "injected bug"})
        return exit_codes.OK
    wanted = _select_seeds(seeds, seed, first_seed)
    refuse_stdout_path(record)
    if workers < 1:
        raise InvalidArgument(f"--workers {workers}: give 1 or more")
    done, failed = set[int](), set[int]()  # a seed is reported twice if only its second run failed
    with progress() as shown:

        def on_report(seed: int, report: Report) -> None:
            done.add(seed)
            if not report.is_good:
                failed.add(seed)
                if len(failed) <= _FAILURES_SHOWN_MAX:
                    shown.say("\n".join(map(_format_violation, report.failures)))
            shown.update(len(done))

        shown.begin("simulating", len(wanted))
        report = run_many(
            wanted,
            scenario=scenario,
            mutant=mutant,
            machine=machine,
            shards=shards,
            transactions=transactions,
            crdt=crdt,
            workers=workers,
            stop_at_first=stop_at_first,
            on_report=on_report,
        )
        shown.end()
    if failed:
        again = f"aegis simulate --seed {report.failures[0].seed}" if report.failures else "aegis simulate"
        chosen = {"scenario": scenario, "shards": shards, "mutant": mutant, "machine": machine}
        options = "".join(f" --{name} {given}" for name, given in chosen.items() if given)
        options += " --transactions" if transactions else ""
        options += " --crdt" if crdt else ""
        say(f"aegis: {len(failed)} of {len(done)} runs failed; to reproduce: {again}{options}")
    if record is not None and report.failures:
        save_recording(record, report)
        say(f"wrote {record}: replay it with  aegis replay {shell_quote(record)}")
    _print_report(report, format.output)
    if report.is_good:
        say(f"passed: no invariant was violated in {len(done):,} run{'s' if len(done) != 1 else ''}")
    return exit_codes.OK if report.is_good else exit_codes.ERROR


@replay_app.default
def replay(file: Path, /, *, last: int = 200, format: Format = FORMAT) -> int:
    """Replay a recorded run up to its violation and print the last steps. If it still fails, the exit code is 1.

    Parameters
    ----------
    file
        A file written by `aegis simulate --record`.
    last
        The number of final steps to print.
    """
    if last < 0:
        raise InvalidArgument(f"--last {last}: give 0 or more")
    recording = load_recording(file)
    lines = (lambda line: print_bytes(line.encode())) if format.output == "table" else None
    violation = play_again(recording, last=last, on_line=lines)
    if format.output != "table":
        shown = {"seed": recording.seed, "mutant": recording.mutant, "violation": violation}
        print_record(msgspec.to_builtins(shown), format.output)
    if violation is None:
        say(f"seed {recording.seed} no longer violates an invariant (it was recorded by version {recording.version})")
        return exit_codes.OK
    said = f"seed {violation.seed}, step {violation.step}: {violation.invariant}: {violation.detail}"
    say(*said.split("\n"))
    return exit_codes.ERROR


def _select_seeds(count: int | None, one: int | None, first: int) -> list[int]:
    if one is not None and count is not None:
        raise InvalidArgument("--seed and --seeds can't be combined: give one of them")
    if one is not None:
        return [one]
    wanted = 100 if count is None else count
    if not 1 <= wanted <= 10_000_000:
        raise InvalidArgument(f"--seeds {wanted}: give 1 or more")
    return list(range(first, first + wanted))


def _print_report(report: Report, output: str) -> None:
    if output != "table":
        print_record(msgspec.to_builtins(report), output)
        return
    record: dict[str, Any] = {
        "seeds": report.seeds,
        "events": report.events,
        "simulated_seconds": report.simulated_seconds,
        "cluster_hours": report.simulated_seconds / 3600.0,
        "operations_acknowledged": report.operations_acknowledged,
        "operations_unknown": report.operations_unknown,
        "elections": report.elections,
        **({name: getattr(report, name) for name in ("shards", "moves", "splits", "merges")} if report.shards else {}),
        **({} if report.transactions is None else {"transactions": report.transactions}),
        "faults": ", ".join(f"{kind} {count:,}" for kind, count in report.faults.items() if count),
        "violations": len(report.violations),
        "not_live": len(report.not_live),
        "undecided": report.undecided,
        "trace_digest": report.trace_digest,
    }
    print_record(record, "table")


def _format_violation(failure: Violation) -> str:
    return f"seed {failure.seed} at {failure.at_ms:.0f} ms: {failure.invariant}: {failure.detail}"
