"""The command `aegis status`: roles, replication lag, disk latency and health problems."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from msgspec.structs import replace

from aegis_replication._client.client import Client
from aegis_replication._client.rpc.blocking import ask_overview, ask_status
from aegis_replication._core.protocol.management import ShardOverview
from aegis_replication._core.protocol.status import StatusReport, parse_status
from aegis_replication._server.observability.diagnosis import catalog_address, diagnose
from aegis_replication._server.observability.rows import cluster_summary
from aegis_replication._server.observability.survey import StatusSurvey, SurveyedNode
from aegis_replication.cli import exit_codes
from aegis_replication.cli.options import FORMAT, Format, make_command
from aegis_replication.cli.output import print_bytes, print_json, print_rows, say
from aegis_replication.cli.shard_output import overview_record, summary_line
from aegis_replication.cli.target import TARGET, Target
from aegis_replication.errors import AegisError, Unauthenticated
from aegis_replication.transport.tls import load_credentials

app = make_command(
    "status", "aegis status", "aegis status --endpoints 10.0.0.1:7480 -o json", "aegis status || page-me"
)

_COLUMNS = (
    "node",
    "role",
    "term",
    "committed_index",
    "applied_index",
    "lag_entries",
    "flush_p50_ms",
    "flush_p99_ms",
    "flush_mode",
    "store",
    "format",
    "address",
)
_SHARDED_COLUMNS = ("node", "role", "state", "replicas", "leads", "shard_lag_entries", *_COLUMNS[6:])
_COLUMN_TITLES = {
    "shard_lag_entries": "lag",
    "committed_index": "commit",
    "applied_index": "applied",
    "lag_entries": "lag",
    "flush_p50_ms": "flush p50 ms",
    "flush_p99_ms": "p99 ms",
    "flush_mode": "mode",
}


@app.default
def status(*, target: Target = TARGET, format: Format = FORMAT) -> int:
    """Show each node's role, replication lag and disk latency. If the cluster is unhealthy, the exit code is 7.

    Problems include a missing leader, a node that doesn't follow the leader, diverged replicas, and under-replicated
    shards. Differing settings, certificates that expire within three weeks, and memory near its limit are reported, but
    don't make the cluster unhealthy.
    """
    load_credentials(target.tls())  # bad files are the caller's mistake, not a problem of each node
    if target.directory:  # this starts the node if no process of the application has done so yet
        return target.call(lambda db: _while_connected(db, partial(_print_status, target, format)))
    return _print_status(target, format)


async def _while_connected(db: Client, work: Callable[[], int]) -> int:
    """Return the result of the blocking `work`, while `db` keeps its node running."""
    await db._dispatcher.route("status", None)
    return work()


def _print_status(target: Target, format: Format) -> int:
    """Print the status, and return the exit code."""
    nodes = fetch_all_statuses(target)
    refusals = [node.error for node in nodes if isinstance(node.error, Unauthenticated)]
    if refusals and all(node.error for node in nodes):
        raise refusals[0]
    fetched = _fetch_shard_overview(nodes, target)
    if target.directory and isinstance(fetched, ShardOverview):  # no node can join it, so one replica is complete
        notes = tuple(note for note in fetched.notes if not note.startswith("replication_factor ="))
        fetched = replace(fetched, under_replicated=(), notes=notes)
    found = diagnose(nodes, fetched)
    problems, overview = [problem.text for problem in found.problems], found.overview
    if format.output == "json":
        shards = {"shards": overview_record(overview) if overview else None} if found.is_sharded else {}
        print_json(cluster_summary(found.leader, problems, found.rows) | shards | {"differences": found.differences})
    else:
        columns = _SHARDED_COLUMNS if found.is_sharded else _COLUMNS
        print_rows(found.rows, format.output, columns=columns, titles=_COLUMN_TITLES)
        if overview and format.output == "table":
            print_bytes(f" {summary_line(overview)}".encode())
        say(*(f"aegis: {note}" for note in found.notes))
    say(*(f"aegis: {problem}" for problem in problems))
    return exit_codes.UNHEALTHY if problems else exit_codes.OK


def _fetch_shard_overview(nodes: list[SurveyedNode], target: Target) -> ShardOverview | Exception | None:
    """Return the overview from the catalog's leader, or the error of the request; None if there is no such leader."""
    if (address := catalog_address(nodes)) is None:
        return None
    try:
        return ask_overview(
            target.url(address),
            timeout=target.request_seconds,
            cluster=target.cluster,
            tls=target.tls(),
            login=target.login(),
            connect=target.connect_socket(),
        )
    except (AegisError, OSError) as error:
        return error


def fetch_all_statuses(target: Target) -> list[SurveyedNode]:
    """Return the status of the nodes of `target` and of all nodes discovered through them."""
    survey = StatusSurvey(target.addresses(), target.cluster)
    timeout, tls, login = min(target.request_seconds, 5.0), target.tls(), target.login()

    def ask(address: str) -> StatusReport | Exception:
        url = target.url(address)
        try:
            return parse_status(
                ask_status(
                    url, timeout=timeout, cluster=survey.cluster, tls=tls, login=login, connect=target.connect_socket()
                )
            )
        except (AegisError, OSError, ValueError) as error:
            return error

    with ThreadPoolExecutor(8) as pool:
        while survey.waiting:
            survey.add(list(pool.map(ask, survey.waiting)))  # `add` may set the cluster, so all requests end first
    return survey.nodes()
