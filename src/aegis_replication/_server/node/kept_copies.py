"""Reports the copies that a node keeps of states which have differed, of abandoned shards, and of pruned rows."""

from collections.abc import Iterable, Iterator
from pathlib import Path

from aegis_replication._base.ids import GroupId
from aegis_replication._base.sqlite_files import PRUNED_NAME
from aegis_replication._core.replica.replica import Replica
from aegis_replication.state_machine._redaction import prefixed
from aegis_replication.storage.base import Storage
from aegis_replication.storage.directory import ABANDONED_PREFIX, MACHINES_NAME, DirectoryStorage
from aegis_replication.storage.outvoted import OUTVOTED, group_of

_NAMES_MAX = 4


def kept_copy_warnings(storage: Storage, replicas: Iterable[Replica]) -> Iterator[str]:
    """Yield the reasons why states can't be copied, and a text that names the existing copies."""
    for replica in replicas:
        if replica.replacement.verdict is not None and (error := replica.replacement.keep_error):
            yield prefixed(f"group {replica.group} keeps its differing state until it can save a copy: ", error)
    if isinstance(storage, DirectoryStorage):
        if copies := sorted(map(str, _copies_in(storage))):
            names = ", ".join(copies[:_NAMES_MAX]) + f" and {len(copies) - _NAMES_MAX} more" * (
                len(copies) > _NAMES_MAX
            )
            yield f"it keeps states that were damaged or have differed in {names}: inspect and delete them"
        if abandoned := sorted(map(str, Path(storage.path, MACHINES_NAME).glob(f"{ABANDONED_PREFIX}*"))):
            yield (
                f"it keeps old files of shards that a recovery has abandoned in {', '.join(abandoned)}: store any data "
                "that you need from them, and delete them"
            )
        if (pruned := Path(storage.path, MACHINES_NAME, PRUNED_NAME)).exists():
            yield (
                "a split of the previous release has ended by shard_by, which loses rows if it names a wrong column. "
                f"{pruned} has all rows that it has deleted here: store any that are missing, and delete that directory"
            )


def groups_with_kept_copies(storage: Storage) -> list[GroupId]:
    """Return the groups of which the node keeps a state that was damaged or has differed."""
    copies = _copies_in(storage) if isinstance(storage, DirectoryStorage) else ()
    return sorted({group for path in copies if (group := group_of(path.name)) is not None})


def _copies_in(storage: DirectoryStorage) -> Iterator[Path]:
    """Yield the paths of the kept states."""
    for place in Path(storage.snapshots.path), Path(storage.path, MACHINES_NAME, OUTVOTED):
        yield from place.glob(f"{OUTVOTED}-*")
