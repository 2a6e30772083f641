"""The commands that list and change the members of a cluster. All are idempotent."""

from collections.abc import Awaitable, Callable
from typing import Annotated

from cyclopts import Parameter

from aegis_replication._base.ids import NodeId
from aegis_replication._client.client import Client
from aegis_replication._core.protocol.admin import MemberList
from aegis_replication.cli.exit_codes import StillInProgress
from aegis_replication.cli.options import Flag, Format, NodeName, make_command
from aegis_replication.cli.output import print_json, print_rows, reporting_result, say
from aegis_replication.cli.progress import progress
from aegis_replication.cli.target import CLIENT_OPTIONS, ClientOptions, Target
from aegis_replication.errors import ChangeRefused, DeadlineExceeded, InvalidArgument, UnknownMember

_COLUMNS = ("node", "role", "is_leader", "lag_entries", "is_level", "silent_ms", "priority", "address")
_COLUMN_TITLES = {
    "is_leader": "leads",
    "lag_entries": "lag",
    "is_level": "level",
    "silent_ms": "silent ms",
    "address": "peer address",
}

WaitFlag = Annotated[bool, Parameter(negative="--no-wait")]

OnProgress = Callable[[MemberList], None]


list_app = make_command("list", "aegis node list", "aegis node list -o json")
add_app = make_command("add", "aegis node add n4=10.0.0.4:7481", "aegis node add n4=10.0.0.4:7481 --learner")
remove_app = make_command("remove", "aegis node remove n3")
promote_app = make_command("promote", "aegis node promote n4")
demote_app = make_command("demote", "aegis node demote n4")
replace_app = make_command("replace", "aegis node replace n3 n4=10.0.0.4:7481")


@list_app.default
def list_members(*, options: ClientOptions = CLIENT_OPTIONS) -> None:
    """List the members with their roles and replication lag, as reported by the leader."""
    members = options.call(Client.members)
    print_members(members, options)
    if members.pending:
        say(f"aegis: a membership change is in progress: {members.pending}")
    _print_refused_members(members)
    if behind := _describe_format_blockers(members):
        say(f"aegis: the cluster uses format {members.format} until all members support a newer one: {behind}")


@add_app.default
def add(node: str, /, *, learner: Flag = False, wait: WaitFlag = True, options: ClientOptions = CLIENT_OPTIONS) -> None:
    """Add a node. It joins as a learner and becomes a voter once it has caught up.

    First start the node with an empty data directory: `aegis node start --name n4 --data ./n4 --join HOST:PORT`. The
    --join option also requests the addition. This command is idempotent.

    Parameters
    ----------
    node
        The node's name and peer address, such as n4=10.0.0.4:7481.
    learner
        Keep the node as a learner, which replicates the log but doesn't vote.
    wait
        Wait up to --timeout until the node is a voter. The change continues in the background if the command doesn't
        wait or times out.
    """
    name, address = _parse_name_and_address(node)
    members = _run_membership_change(
        options,
        lambda db, told: db.add_node(name, address, voter=not learner, wait=wait, on_progress=told),
        watched=name,
    )
    _print_change_result(members, name, options)
    if learner and (row := members.find(name)) is not None and row.role == "joining":
        raise ChangeRefused(
            f"{name} is already scheduled for promotion to voter: to keep it a learner, run `aegis node demote {name}`"
        )


@remove_app.default
def remove(node: NodeName, /, *, options: ClientOptions = CLIENT_OPTIONS) -> None:
    """Remove a member from the cluster. Stop its process afterwards.

    A leader transfers leadership first. The removal is refused if no majority would remain.
    """
    before = options.call(Client.members)
    # The request is sent even if the list lacks the node, because a deposed leader's list is outdated.
    members = _run_membership_change(options, lambda db, _: db.remove_node(node))
    if before.find(node) is None and members.configuration_index == before.configuration_index:
        say(f"aegis: {node} is not a member; nothing was changed")
        print_members(members, options)
        return
    say(f"aegis: {node} is no longer a member: stop it")
    with reporting_result("the change was made"):
        print_members(members, options)


@promote_app.default
def promote(node: NodeName, /, *, options: ClientOptions = CLIENT_OPTIONS) -> None:
    """Promote a learner to a voter. If the learner has not caught up, the exit code is 5."""
    _print_change_result(_run_membership_change(options, lambda db, _: db.promote(node)), node, options)


@demote_app.default
def demote(node: NodeName, /, *, options: ClientOptions = CLIENT_OPTIONS) -> None:
    """Demote a voter to a learner."""
    _print_change_result(_run_membership_change(options, lambda db, _: db.demote(node)), node, options)


@replace_app.default
def replace(old: str, new: str, /, *, wait: WaitFlag = True, options: ClientOptions = CLIENT_OPTIONS) -> None:
    """Replace a voter with a new node in one membership change, once the new node has caught up.

    First start the new node with an empty data directory and --join. The old node may be down. This command is
    idempotent.

    Parameters
    ----------
    old
        The name of the voter to remove.
    new
        The new node's name and peer address, such as n4=10.0.0.4:7481.
    wait
        Wait up to --timeout for completion. The change continues in the background if the command doesn't wait or times
        out.
    """
    name, address = _parse_name_and_address(new)
    members = _run_membership_change(
        options, lambda db, told: db.replace_node(old, name, address, wait=wait, on_progress=told), watched=name
    )
    _print_change_result(members, name, options)


# --- how ------------------------------------------------------------------------------------------------------------


def _parse_name_and_address(text: str) -> tuple[NodeId, str]:
    name, separator, address = text.partition("=")
    if not separator or not name or not address:
        raise InvalidArgument(f"{text!r} is not a node name and address: use NAME=HOST:PORT, such as n4=10.0.0.4:7481")
    return name, address


def _run_membership_change(
    target: Target, work: Callable[[Client, OnProgress], Awaitable[MemberList]], *, watched: NodeId = ""
) -> MemberList:
    """Run a change, and show how far `watched` has caught up. If it isn't over in time, report that it has begun."""
    total: int | None = None  # the entries that `watched` needs, once its progress is shown

    def told(members: MemberList) -> None:
        nonlocal total
        row = members.find(watched)
        if row is None or row.role == "voter":
            return
        if total is None:
            total = row.match_index + row.lag_entries
            shown.begin(f"{watched} is catching up", total)
        shown.update(min(row.match_index, total))

    try:
        with progress() as shown:
            members = target.call(lambda db: work(db, told))
            if total is not None:
                if (row := members.find(watched)) is not None and row.role == "voter":
                    shown.update(total)  # a voter has caught up, even if the last report lagged
                shown.end()
            return members
    except KeyboardInterrupt:
        say("aegis: if the change has started, it continues in the background: see aegis node list")
        raise
    except DeadlineExceeded as error:
        raise StillInProgress(str(error)) from error


def _print_change_result(members: MemberList, node: NodeId, format: Format) -> None:
    row = members.find(node)
    if row is None:
        raise UnknownMember(f"{node} was removed in the meantime")
    what = {"joining": "is a learner, and becomes a voter once it has caught up", "leaving": "is being removed"}
    say(f"aegis: {node} {what.get(row.role, f'is a {row.role}')}")
    _print_refused_members(members)
    with reporting_result("the change was made"):
        print_members(members, format)


def _print_refused_members(members: MemberList) -> None:
    for row in members.members:
        if row.refused:
            say(f"aegis: {members.leader} refuses connections from {row.node}: {row.refused}")


def _describe_format_blockers(members: MemberList) -> str:
    """Return which members hold back a newer format, and what they know; "" if there are none."""
    highest = max(row.format_highest for row in members.members)
    if highest <= members.format:
        return ""
    return ", ".join(
        f"{row.node} supports up to {row.format_highest}" if row.format_highest else f"{row.node} is unreachable"
        for row in members.members
        if row.format_highest <= members.format
    )


def print_members(members: MemberList, format: Format) -> None:
    """Print a row for each member."""
    rows = [{name: getattr(row, name) for name in row.__struct_fields__} for row in members.members]
    if format.output == "json":
        head = {name: getattr(members, name) for name in members.__struct_fields__ if name != "members"}
        print_json({**head, "members": rows})
    else:
        print_rows(rows, format.output, columns=_COLUMNS, titles=_COLUMN_TITLES)
