"""The steps of splits and merges on the machines of shards, without a cluster."""

from aegis_replication._core.keys.shards.factory import shard_machine
from aegis_replication._core.keys.shards.merge_machine import Stage, TakeOver, to_blocks
from aegis_replication._core.sharding.shard_machine import Release
from aegis_replication.log import FORMAT_HIGHEST, Kind, make_entry
from aegis_replication.state_machine.commands import encode_command, join_commands


def apply(machine, *commands, session=b"", now_ms=1, format=FORMAT_HIGHEST):
    for command in commands:
        payload = join_commands([encode_command(session, 0, 0, command)])
        machine.apply(make_entry(2, 1, 1, Kind.COMMANDS, payload, count=1, stamp=now_ms << 16, format=format))


def split(parent):
    """Return the new shard of a parent that has applied a Split, and release its keys."""
    child = shard_machine()
    child.restore([bytes(piece) for piece in parent.inner.split_off.first_snapshot()])
    if parent.inner.tracked is not None:
        child.inner.tracked.history.learn(parent.inner.tracked.history.split_off)
    apply(parent, Release())
    return child


def stages(donor):
    return [Stage(*each) for each in enumerate(to_blocks(donor.freeze(), 256 * 1024))]


def take_over(receiver, donor, donor_id=3, lease_clock_ms=0, *, boundary=b"m", is_left=False, format=FORMAT_HIGHEST):
    generation = max(receiver.inner.generation + 1, donor.inner.generation)
    command = TakeOver(donor_id, generation, boundary, is_left, lease_clock_ms)
    apply(receiver, *stages(donor), command, now_ms=100, format=format)
