"""The commands of `aegis queue`."""

from contextlib import suppress
from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Annotated

from cyclopts import Parameter

from aegis_replication._client.client import Client
from aegis_replication._client.queues.inspection import DeadLetter, JobInfo, QueuedState, QueueStats
from aegis_replication._client.queues.queue import Queue
from aegis_replication.cli.exit_codes import NotFound
from aegis_replication.cli.options import Flag, Yes, make_command, subcommand
from aegis_replication.cli.output import (
    Row,
    confirm,
    print_done,
    print_record,
    print_rows,
    quantity,
    say,
    shown,
    text_or_base64,
)
from aegis_replication.cli.target import CLIENT_OPTIONS, ClientOptions
from aegis_replication.errors import InvalidArgument
from aegis_replication.state_machine.commands import KEYS_PER_REPLY_MAX

app = make_command("queue", "aegis queue list", "aegis queue jobs mail --state claimed", "aegis queue dead mail")

Name = Annotated[str, Parameter(help="The name of the queue.")]
Id = Annotated[str | None, Parameter(help="The id of one dead letter. If there is none, the exit code is 4.")]
JobId = Annotated[str, Parameter(help="The id of the job. If there is no such job, the exit code is 4.")]
Root = Annotated[str, Parameter(help="The `root` that the program passes to `db.queue`.")]


@app.default
@subcommand(app, "aegis queue list", "aegis queue list --root shop/queues -o json", name="list")
def list_(*, exact: Flag = False, root: Root = "queues", options: ClientOptions = CLIENT_OPTIONS) -> None:
    """List the queues with their numbers of jobs, the wait of the oldest due job, and the age of the longest claim.

    Parameters
    ----------
    exact
        Read all due jobs. By default, a claimed job behind a queue's first 10,000 waiting ones counts as waiting.
    """

    async def read(db: Client) -> dict[str, QueueStats]:
        return {name: await db.queue(name, bytes, root=root).stats(exact=exact) for name in await db.queues(root=root)}

    found = options.call(read)
    columns = ("queue", "waiting", "claimed", "dead", "oldest_age_s", "longest_claim_s", "exact")
    rows = [
        (name, each.waiting, each.claimed, each.dead, each.oldest_age, each.longest_claim, each.is_exact)
        for name, each in found.items()
    ]
    titles = {"oldest_age_s": "oldest (s)", "longest_claim_s": "longest claim (s)"}
    print_rows([dict(zip(columns, row, strict=True)) for row in rows], options.output, columns=columns, titles=titles)
    if not all(each.is_exact for each in found.values()):
        say("aegis: in a large queue, some jobs that count as waiting may be claimed: add --exact to read them all")


@subcommand(app, "aegis queue jobs mail", "aegis queue jobs mail --state claimed --limit 20 -o jsonl")
def jobs(
    name: Name,
    /,
    *,
    state: QueuedState | None = None,
    limit: int = 1000,
    cursor: str | None = None,
    root: Root = "queues",
    options: ClientOptions = CLIENT_OPTIONS,
) -> None:
    """List a queue's waiting, delayed and claimed jobs in order of due time. The table shortens values and errors.

    Parameters
    ----------
    state
        List only the jobs in this state.
    limit
        The maximum number of jobs to list.
    cursor
        Continue a list. If there are more jobs, the command prints this value to standard error.
    """
    if limit < 1:
        raise InvalidArgument(f"--limit {limit}: give 1 or more")
    try:
        start = None if cursor is None else bytes.fromhex(cursor)
    except ValueError:
        raise InvalidArgument(f"--cursor {cursor!r:.60}: give the value that the previous page has printed") from None

    async def read(db: Client) -> tuple[list[Row], bytes | None]:
        queue = _as_stored(db, name, root)
        rows: list[Row] = []
        position = start
        while True:
            size = min(limit - len(rows), KEYS_PER_REPLY_MAX)
            page = await queue.list_jobs(state=state, limit=size, cursor=position)
            rows += [_job_row(job, options.output) for job in page]
            position = page.cursor
            if position is None or len(rows) == limit:
                return rows, position

    rows, rest = options.call(read)
    columns = ("id", "state", "attempts", "due", "claimed_for_s", "error", "value")
    print_rows(rows, options.output, columns=columns, titles={"claimed_for_s": "claimed for (s)"})
    if rest is not None:
        say(f"aegis: there may be more jobs: continue with --cursor {rest.hex()}, or raise --limit")


@subcommand(app, "aegis queue show mail welcome-ada", "aegis queue show mail welcome-ada -o json")
def show(name: Name, id: JobId, /, *, root: Root = "queues", options: ClientOptions = CLIENT_OPTIONS) -> None:
    """Show one job, whether it is waiting, delayed, claimed or dead. The table shortens its value and error."""
    if (job := options.call(lambda db: _as_stored(db, name, root).find(id))) is None:
        raise NotFound(f"queue {name!r} has no job {id!r}: it may have finished; see `aegis queue jobs`")
    print_record(_job_row(job, options.output), options.output)


@subcommand(app, "aegis queue cancel mail welcome-ada")
def cancel(name: Name, id: JobId, /, *, root: Root = "queues", options: ClientOptions = CLIENT_OPTIONS) -> None:
    """Delete a waiting, delayed or claimed job, and free its id. A worker that runs the job loses its claim."""
    if not options.writing().call(lambda db: db.queue(name, bytes, root=root).cancel(id)):
        raise NotFound(f"queue {name!r} has no queued job {id!r}: it may have finished or died; see `aegis queue show`")
    print_done(f"cancelled job {id!r} of queue {name!r}", {"queue": name, "cancelled_jobs": 1}, options.output)


@subcommand(app, "aegis queue clear mail", "aegis queue clear mail --yes")
def clear(name: Name, /, *, yes: Yes = False, root: Root = "queues", options: ClientOptions = CLIENT_OPTIONS) -> None:
    """Permanently delete all waiting, delayed and claimed jobs of a queue. Dead letters remain."""
    confirm(name, yes=yes)
    count = options.writing().call(lambda db: db.queue(name, bytes, root=root).clear())
    done = f"cancelled {quantity(count, 'job')} of queue {name!r}"
    print_done(done, {"queue": name, "cancelled_jobs": count}, options.output)


@subcommand(app, "aegis queue dead mail", "aegis queue dead mail -o jsonl")
def dead(name: Name, /, *, root: Root = "queues", options: ClientOptions = CLIENT_OPTIONS) -> None:
    """Show a queue's dead letters with their last errors. The table shortens values and errors; JSON doesn't."""

    async def read(db: Client) -> list[Row]:
        letters = _as_stored(db, name, root).dead_letters()
        return [{"id": each.id, "attempts": each.attempts, **_contents(each, options.output)} async for each in letters]

    print_rows(options.call(read), options.output, columns=("id", "attempts", "error", "value"))


@subcommand(app, "aegis queue retry mail", "aegis queue retry mail --id welcome-ada")
def retry(name: Name, /, *, id: Id = None, root: Root = "queues", options: ClientOptions = CLIENT_OPTIONS) -> None:
    """Put a queue's dead letters, or one of them, back into the queue with new attempts.

    A dead letter stays while another job with its id is queued.
    """
    count = options.writing().call(lambda db: db.queue(name, bytes, root=root).retry_dead(id))
    _report("retried", count, name, id, options)


@subcommand(app, "aegis queue purge mail", "aegis queue purge mail --id welcome-ada --yes")
def purge(
    name: Name,
    /,
    *,
    id: Id = None,
    yes: Yes = False,
    root: Root = "queues",
    options: ClientOptions = CLIENT_OPTIONS,
) -> None:
    """Permanently delete a queue's dead letters, or one of them. Waiting and claimed jobs remain."""
    confirm(name, yes=yes)
    count = options.writing().call(lambda db: db.queue(name, bytes, root=root).purge_dead(id))
    _report("purged", count, name, id, options)


def _as_stored(db: Client, name: str, root: str) -> Queue[bytes]:
    """Return a queue whose values are the stored bytes. The JSON codec would read a string as base64."""
    return db.queue(name, bytes, codec=SimpleNamespace(encode=bytes, decode=bytes), root=root)


def _contents(job: DeadLetter[bytes] | JobInfo[bytes], output: str) -> Row:
    """Return the last error and the value of a job, shortened for a table."""
    if output == "table":
        return {"error": shown(job.error.encode()), "value": shown(job.value)}
    return {"error": job.error, **text_or_base64("value", job.value)}


def _job_row(job: JobInfo[bytes], output: str) -> Row:
    """Return the fields of a job. A table shows the due time as a date."""
    due: Row = {"due_unix_ms": round(job.due_at * 1000)}
    if output == "table":
        due = {"due": None}
        with suppress(ValueError, OverflowError, OSError):  # a key that no queue has written can hold any time
            due = {"due": datetime.fromtimestamp(job.due_at, UTC).isoformat(" ", "seconds")}
    head = {"id": job.id, "state": job.state, "attempts": job.attempts}
    return {**head, **due, "claimed_for_s": job.claimed_for, **_contents(job, output)}


def _report(verb: str, count: int, name: str, id: str | None, options: ClientOptions) -> None:
    """Report how many dead letters were retried or purged. Raises NotFound if `id` matched none."""
    if id is not None and not count:
        queued = ", or a job with that id is queued" if verb == "retried" else ""
        raise NotFound(f"queue {name!r} has no dead letter {id!r}{queued}: see `aegis queue dead`")
    done = f"{verb} {quantity(count, 'dead letter')} of queue {name!r}"
    print_done(done, {"queue": name, f"{verb}_jobs": count}, options.output)
