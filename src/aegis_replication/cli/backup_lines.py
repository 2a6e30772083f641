"""Choose the keys of a backup that `aegis import` writes, and describe what it leaves out."""

import time
from collections import Counter
from collections.abc import Iterator
from itertools import count

from aegis_replication._client.collections.indexes.layout import ROOT as INDEX_ROOT
from aegis_replication._server.offline.backup_contents import BackupKeys
from aegis_replication.cli.reading import Line
from aegis_replication.cli.streams import ReadAhead
from aegis_replication.state_machine._coordination.items import expiry_of


def backup_lines(keys: BackupKeys, prefix: bytes, notes: list[str], reader: ReadAhead[Line]) -> Iterator[Line]:
    """Yield the keys with `prefix` that may come back. At the end, add messages for the operator to `notes`."""
    left_out, numbers, jobs, has_indexes = Counter[str](), count(1), 0, False
    for rows in keys:
        for row in rows:
            key, (lease, expires_ms) = row[0], expiry_of(row[1:])
            if key.startswith(INDEX_ROOT):
                collection = key[len(INDEX_ROOT) :].partition(b"\0")[0]
                has_indexes |= collection.startswith(prefix) or prefix.startswith(collection)
            if not key.startswith(prefix):
                continue
            if key.startswith(b"__aegis__/"):  # old index entries and decisions could contradict the current ones
                left_out["internal key"] += 1
            elif lease or 0 < expires_ms <= time.time() * 1000:
                left_out["leased key" if lease else "expired key"] += 1
            else:
                jobs += b"}/job/" in key
                yield Line(next(numbers), key, row[1], keys.read_bytes, expires_ms)
        reader.send_batch()
    if text := counted({**left_out, "instance": keys.contents.instances, "object": keys.contents.objects}):
        notes.append(f"aegis: left out {text}; `aegis restore` brings a whole backup into a new cluster")
    if has_indexes:
        notes.append("aegis: indexes aren't imported: call build_indexes() and check_indexes(repair=True) afterwards")
    if jobs:
        notes.append(f"aegis: the keys include {counted({'queued job': jobs})}: any that have run since will run again")


def counted(counts: dict[str, int]) -> str:
    """Return the counts that aren't 0, such as "2 instances, 1 object"."""
    return ", ".join(f"{number:,} {name}{'s' * (number != 1)}" for name, number in counts.items() if number)
