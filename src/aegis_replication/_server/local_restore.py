"""`restore`: a program's way to create a data directory from a backup."""

import os
import time
from collections.abc import Iterable
from functools import partial
from random import SystemRandom

from aegis_replication._base.ids import parse_node_id as make_node_id
from aegis_replication._client.admin.file_work import in_thread
from aegis_replication._core.protocol.backup_head import OnBackup
from aegis_replication._server.assembly import MachineLike
from aegis_replication._server.offline.restoring import Restored
from aegis_replication._server.offline.restoring import restore as restore_backup
from aegis_replication._server.sqlite_source import converter_for
from aegis_replication.config.sharding import ShardCount
from aegis_replication.shard.catalog import Sharding
from aegis_replication.shard.map import Strategy


async def restore(
    backup: str | os.PathLike[str],
    path: str | os.PathLike[str],
    *,
    cluster: str,
    node_id: int | str = "n1",
    state_machine: MachineLike = None,
    nodes: Iterable[int | str] = (),
    shards: ShardCount | Sharding | None = None,
    strategy: Strategy | None = None,
    same_cluster: bool = False,
    ignore_clock: bool = False,
    on_progress: OnBackup | None = None,
) -> Restored:
    """Create a new data directory at `path` from `backup`, which `Client.backup` wrote, or an SQLite file.

        await aegis.restore("orders.backup", "restored", cluster="orders-2")
        async with aegis.open("restored") as db:
            print(await db.count())

    The directory is the first node of a new cluster, which other nodes can join. Open it with the same `node_id` as
    here. The name must be new, because nodes of the old cluster would mistake the new cluster for their own. If they
    are gone permanently, `same_cluster=True` allows the old name.

    An ordinary SQLite file needs its `SQLiteEngine` as `state_machine`, and room for two copies in TMPDIR. It is only
    read, and its tables take the place of those that `schema` would make. Raises InvalidArgument, with a note for each
    broken foreign key and each feature that the engine refuses. With `shard_by`, the file must also follow its rules,
    and `shards` defaults to "auto". A backup needs no `state_machine`.

    `on_progress` is called from another thread, with the work done and the total of each step.

    `shards` or `strategy` turns a backup without shards into a sharded cluster. The shards can be spread over
    several initial voters: make the same call for each of `nodes`, and open them with each other as `peers`.

    Raises InvalidArgument if this machine's clock is over a minute before the backup's time. If it is the backup's
    time that is wrong, pass `ignore_clock=True`.

    Returns what was restored. Raises StorageError, and changes nothing, if `path` isn't empty, and CorruptRecord if the
    backup is damaged. A cancellation takes effect after the restore has ended.
    """
    report, needs_splits = on_progress or (lambda done, total: None), shards is not None or strategy is not None
    convert = converter_for(backup, state_machine, lambda _, *counts: report(*counts), needs_splits=needs_splits)
    restoring = partial(
        restore_backup,
        backup,
        path,
        cluster=cluster,
        node=make_node_id(node_id),
        now_ms=time.time_ns() // 1_000_000,
        random=SystemRandom(),
        nodes=nodes,
        shards=shards,
        strategy=strategy,
        same_cluster=same_cluster,
        ignore_clock=ignore_clock,
        on_progress=on_progress,
        convert=convert,
    )
    return await in_thread(restoring)
