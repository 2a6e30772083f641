"""Send an operator's request about shards, and show its progress until it is carried out."""

import asyncio
import re
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Annotated

from cyclopts import Parameter
from msgspec.structs import replace

from aegis_replication._client.client import Client
from aegis_replication._core.protocol.management import EnableShards, ManagementRequest, ShardOverview
from aegis_replication._server.observability.rows import move_steps
from aegis_replication.cli.exit_codes import StillInProgress
from aegis_replication.cli.options import Flag
from aegis_replication.cli.output import quantity, reporting_result, say
from aegis_replication.cli.progress import progress, progress_callback
from aegis_replication.cli.shard_output import format_duration, format_size, print_manager_notes, print_steps
from aegis_replication.cluster import Cluster
from aegis_replication.errors import DeadlineExceeded, InvalidArgument

_CONTINUES_TEXT = "it continues in the background: see aegis shard map"


@Parameter(name="*")
@dataclass(frozen=True)
class WaitOptions:
    """The options for dry runs and for waiting on a request."""

    dry_run: Flag = False
    """Print the planned moves and their reasons without changing anything."""

    wait: Annotated[bool, Parameter(negative="--no-wait")] = True
    """Wait for completion. The operation continues in the background if the command doesn't wait or times out."""

    within: float = 3600.0
    """The maximum time to wait, in seconds. On timeout, the exit code is 6."""


WAIT_OPTIONS = WaitOptions()


@dataclass(frozen=True)
class ShardOperation:
    """A request, the call that waits for its end, and what to say about it."""

    request: ManagementRequest | EnableShards
    call: Callable[..., Awaitable[object]]  # a method of Cluster; is given the cluster, `on_progress` and `timeout`
    steps_left: Callable[[ShardOverview], int]
    doing: str  # such as "draining n2"
    done: str  # the sentence at the end
    undo: str = ""  # the command that cancels it
    forecast: str = ""  # the sentence of a dry run; "": how much would move
    confirm: Callable[[ShardOverview], None] | None = None  # is given the dry run, and raises to stop the request


async def execute(db: Client, order: ShardOperation, options: WaitOptions, output: str) -> ShardOverview:
    """Send the request, wait as `options` says, print the outcome, and return the last overview.

    Raises StillInProgress if the request was accepted and its end wasn't seen.
    """
    if not 0 < options.within < 1e6:
        raise InvalidArgument(f"--within {options.within:g} is not a time in seconds: give 1 to 999999")
    # A dry run comes first in any case: so a cluster that doesn't answer is given up after --timeout, not --within.
    overview = await db.manage(replace(order.request, is_dry_run=True))
    if options.dry_run:
        print_steps(overview, output)
        say(f"aegis: {order.forecast or _describe_dry_run(overview)}; nothing was changed (--dry-run)")
        print_manager_notes(overview)
        return overview
    if order.confirm is not None:
        order.confirm(overview)
    if order.undo:
        say(f"aegis: {order.doing}; to cancel:  {order.undo}")
    if options.wait:
        overview, outcome = await _run_with_progress(db, order, options.within), order.done
    else:
        overview, outcome = await db.manage(order.request), f"{order.doing} has started, and {_CONTINUES_TEXT}"
        print_manager_notes(overview)
    if output != "table" or not options.wait:
        with reporting_result(outcome):
            print_steps(overview, output)
    say(f"aegis: {outcome}")
    return overview


def _describe_dry_run(overview: ShardOverview) -> str:
    """Return how much a dry run would move."""
    steps = move_steps(overview)
    if not steps:
        return "nothing would move"
    size_bytes = sum(step.size_bytes for step in steps)
    copying = f" and copy {format_size(size_bytes)}" if size_bytes else ""
    return f"{quantity(len(steps), 'move')} would take about {format_duration(overview.remaining_s)}{copying}"


async def _run_with_progress(db: Client, order: ShardOperation, seconds: float) -> ShardOverview:
    """Carry out `order` while its progress and each new note are shown, and return the last overview."""
    newest: ShardOverview | None = None
    total, told = 0, set()
    with progress() as shown:
        show_steps = progress_callback(shown, f"{order.doing}, steps")

        def on_progress(overview: ShardOverview) -> None:
            nonlocal newest, total
            newest, left = overview, order.steps_left(overview)
            for note in overview.notes:
                if (gist := re.sub(r"\d+ s\b", "", note)) not in told:  # a countdown is told once
                    told.add(gist)
                    shown.say(f"aegis: {note}")
            if total := max(total, left):
                show_steps(total - left, total)

        try:
            await order.call(Cluster(db), on_progress=on_progress, timeout=seconds)
        except DeadlineExceeded as error:
            raise StillInProgress(f"{order.doing}: {error}") from error
        except asyncio.CancelledError:
            say(f"aegis: if {order.doing} has started, {_CONTINUES_TEXT}")
            raise
        if total:
            shown.end()
    assert newest is not None, f"{order.doing} ended without an overview"
    return newest
