"""The commands of `aegis queue`."""

from types import SimpleNamespace
from typing import Annotated

from cyclopts import Parameter

from aegis_replication._client.client import Client
from aegis_replication._client.queues.queue import DeadLetter, Queue
from aegis_replication.cli.exit_codes import NotFound
from aegis_replication.cli.options import Yes, make_command, subcommand
from aegis_replication.cli.output import Row, confirm, print_done, print_rows, shown, text_or_base64
from aegis_replication.cli.target import CLIENT_OPTIONS, ClientOptions

app = make_command("queue", "aegis queue list", "aegis queue dead mail")

Name = Annotated[str, Parameter(help="The name of the queue.")]
Id = Annotated[str | None, Parameter(help="The id of one dead letter. If there is none, the exit code is 4.")]
Root = Annotated[str, Parameter(help="The `root` that the program passes to `db.queue`.")]


@app.default
@subcommand(app, "aegis queue list", "aegis queue list --root shop/queues -o json", name="list")
def list_(*, root: Root = "queues", options: ClientOptions = CLIENT_OPTIONS) -> None:
    """List the queues with their waiting, claimed and dead jobs, and how long the oldest waiting job has been due."""
    columns = ("queue", "waiting", "claimed", "dead", "oldest_age_s")

    async def read(db: Client) -> list[Row]:
        found = {name: await db.queue(name, bytes, root=root).stats() for name in await db.queues(root=root)}
        rows = [(name, each.waiting, each.claimed, each.dead, each.oldest_age) for name, each in found.items()]
        return [dict(zip(columns, row, strict=True)) for row in rows]

    print_rows(options.call(read), options.output, columns=columns, titles={"oldest_age_s": "oldest (s)"})


@subcommand(app, "aegis queue dead mail", "aegis queue dead mail -o jsonl")
def dead(name: Name, /, *, root: Root = "queues", options: ClientOptions = CLIENT_OPTIONS) -> None:
    """Show a queue's dead letters with their last errors. The table shortens values and errors; JSON doesn't."""

    async def read(db: Client) -> list[Row]:
        as_stored = SimpleNamespace(encode=bytes, decode=bytes)  # the JSON codec would read a string as base64
        queue: Queue[bytes] = db.queue(name, bytes, codec=as_stored, root=root)
        return [row_of(letter) async for letter in queue.dead_letters()]

    def row_of(letter: DeadLetter[bytes]) -> Row:
        row = {"id": letter.id, "attempts": letter.attempts}
        if options.output == "table":
            return {**row, "error": shown(letter.error.encode()), "value": shown(letter.value)}
        return {**row, "error": letter.error, **text_or_base64("value", letter.value)}

    print_rows(options.call(read), options.output, columns=("id", "attempts", "error", "value"))


@subcommand(app, "aegis queue retry mail", "aegis queue retry mail --id welcome-ada")
def retry(name: Name, /, *, id: Id = None, root: Root = "queues", options: ClientOptions = CLIENT_OPTIONS) -> None:
    """Put a queue's dead letters, or one of them, back into the queue with new attempts.

    A dead letter stays while another job with its id is queued.
    """
    count = options.call(lambda db: db.queue(name, bytes, root=root).retry_dead(id))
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
    count = options.call(lambda db: db.queue(name, bytes, root=root).purge_dead(id))
    _report("purged", count, name, id, options)


def _report(verb: str, count: int, name: str, id: str | None, options: ClientOptions) -> None:
    """Report how many dead letters were retried or purged. Raises NotFound if `id` matched none."""
    if id is not None and not count:
        queued = ", or a job with that id is queued" if verb == "retried" else ""
        raise NotFound(f"queue {name!r} has no dead letter {id!r}{queued}: see `aegis queue dead`")
    done = f"{verb} {count:,} dead letter{'s' * (count != 1)} of queue {name!r}"
    print_done(done, {"queue": name, f"{verb}_jobs": count}, options.output)
