"""Bugs that the application must detect. Most are in the client, which the simulator doesn't run."""

from math import inf
from typing import Any

from aegis_replication._client.batch import WriteBatch
from aegis_replication._client.collections.indexes import writes
from aegis_replication._client.coordination.watch import Watch
from aegis_replication._client.queues.claim import JobCommit
from aegis_replication._client.sharding import snapshot
from aegis_replication._client.sharding.topology import Topology
from aegis_replication._core.keys.shards import merge_machine
from aegis_replication.errors import OutcomeUnknown, Settled
from aegis_replication.simulation.mutants import MUTANTS
from aegis_replication.simulation.mutants.mutant import MutantGroup, instead
from aegis_replication.state_machine.coordination import Revoke

bugs = MutantGroup()


@bugs.instead(WriteBatch, "fence")
def fence_ignored(batch: WriteBatch, held: Any) -> WriteBatch:
    """A batch is sent without its fence."""
    return batch


@bugs.instead(OutcomeUnknown, "settle")
async def unknown_counts_as_aborted(error: OutcomeUnknown, *, timeout: float | None = None) -> Settled:
    """A write without a reply is reported as not applied."""
    return Settled(False, None)


@bugs.instead(snapshot, "_past")
async def snapshot_reads_the_present(layout: Any, *_: Any) -> Any:
    """A snapshot reads the current state."""
    return layout


@bugs.instead(writes, "_stored_entries")
def old_index_entries_stay(*_: Any, **__: Any) -> dict[Any, Any]:
    """An update leaves the index entries of the old record."""
    return {}


@bugs.around(JobCommit, "__call__")
async def lost_claim_still_writes(commit: Any, self: JobCommit, write: Any, batch: Any, *rest: Any, name: str) -> Any:
    """A transaction's writes are committed apart from its acknowledgement."""
    if name == self.jobs[0]._label or not (result := await write(batch, *rest, name=name)):
        return await commit(self, write, batch, *rest, name=name)
    await self.jobs[0].ack()
    return result


@bugs.around(Topology, "write")
async def lease_revoked_in_one_shard(write: Any, topology: Topology, shard: Any, command: Any, *rest: Any) -> Any:
    """The end of a lease's block reaches only the first shard."""
    return False if type(command) is Revoke and shard.start else await write(topology, shard, command, *rest)


@bugs.around(Watch, "_resume_in")
async def watch_resumes_at_the_present(resume: Any, watch: Watch, shard: Any, earlier: Any) -> Any:
    """After a split or a merge, a watch skips the changes that it hasn't fetched yet."""
    if watch._since is not None:
        return await resume(watch, shard, earlier)
    watch._initial = False
    return await watch._start_in(shard)


bugs.add(
    "merge_adds_up_revisions",
    "a merge appends the donor's history to the receiver's, as in entry format 6",
    instead(merge_machine, "FORMAT_INTERLEAVING", inf),
)

BUGS = {bug.name: bug for bug in [*MUTANTS, *bugs.mutants]}
"""These bugs and the simulator's mutants, by name."""
