"""Host the I/O-free Raft: replicate a list of words through snapshots, a change of members and a restart.

python examples/raft_host.py
"""

from collections import defaultdict
from random import Random

import msgspec

from aegis_replication.log import NOTHING, HardState, Kind, LogWrite, RecoveredGroup, SnapshotMeta, decode_entry
from aegis_replication.raft import AddLearner, InstallSnapshot, Message, Raft, RaftConfig, Remove

FOUNDERS = ["a", "b", "c"]
SNAPSHOT_ENTRIES = 4


class Stored(msgspec.Struct):
    """What a replica keeps across restarts."""

    hard_state: HardState = HardState()
    snapshot: SnapshotMeta | None = None
    snapshot_data: bytes = b"[]"
    frames: dict[int, bytes] = {}  # the entries after the snapshot, by index


class Host:
    """One replica, which starts from what its disk holds."""

    def __init__(self, name: str) -> None:
        self.name, self.now_ms = name, 0
        self.stored = stored = msgspec.msgpack.decode(disks[name], type=Stored) if name in disks else Stored()
        self.words: list[str] = msgspec.json.decode(stored.snapshot_data)  # Raft commits the later entries again
        base = stored.snapshot.id if stored.snapshot else NOTHING
        entries = [decode_entry(frame) for frame in stored.frames.values()]
        config = RaftConfig(name, FOUNDERS)
        self.raft = Raft(
            node=name,
            group=1,
            config=config,
            recovered=RecoveredGroup(stored.hard_state, base, entries, stored.snapshot),
            bootstrap=config.configuration() if name in FOUNDERS else None,  # or newcomers could found a second group
            random=Random(name),
            now_ms=self.now_ms,
        )
        self.raft.listen_to_all()

    def turn(self) -> None:
        """Let 10 ms pass, hand Raft the messages that have arrived, and carry out its outputs."""
        raft, stored = self.raft, self.stored
        self.now_ms += 10
        raft.tick(self.now_ms)
        for source, message in inboxes.pop(self.name, []):
            raft.step(source, message)
        while output := raft.take_output():
            if output.write:  # first, so that a new snapshot is durable before any message mentions it
                self.store(output.write)
                raft.on_persisted(output.write.number)
            for target, message in output.messages:
                inboxes[target].append((self.name, message))
            for target in output.snapshot_targets:  # a small snapshot fits into one chunk
                assert stored.snapshot
                chunk = InstallSnapshot(raft.term, stored.snapshot, 0, len(stored.snapshot_data), stored.snapshot_data)
                inboxes[target].append((self.name, chunk))
            self.words += [str(entry.payload, "utf-8") for entry in output.committed if entry.kind == Kind.COMMANDS]
            for source, chunk in output.received_chunks:
                if raft.on_snapshot_installed(source, chunk.meta):
                    self.words, stored.snapshot_data = msgspec.json.decode(chunk.data), chunk.data
                    print(self.name, "got a snapshot:", *self.words)
            if raft.applied_to - raft.log.base.index >= SNAPSHOT_ENTRIES:
                stored.snapshot_data = msgspec.json.encode(self.words)
                raft.on_snapshot_saved(raft.snapshot_meta(), keep_entries_from=raft.applied_to + 1)

    def store(self, write: LogWrite) -> None:
        """Save a write atomically with its snapshot. A snapshot in a file of its own must be flushed beforehand."""
        stored = self.stored
        if write.snapshot:
            kept = {index: frame for index, frame in stored.frames.items() if index > write.snapshot.index}
            stored.snapshot, stored.frames = write.snapshot, {} if write.reset else kept
        if write.hard_state:
            stored.hard_state = write.hard_state
        if write.entries:  # they replace all entries from their first index on
            kept = {index: frame for index, frame in stored.frames.items() if index < write.entries[0].index}
            stored.frames = kept | {entry.index: bytes(entry.frame) for entry in write.entries}
        disks[self.name] = msgspec.msgpack.encode(stored)


def settle() -> Raft:
    """Run all hosts for a simulated second, and return the leader."""
    for _ in range(100):
        for host in hosts.values():
            host.turn()
    return next(host.raft for host in hosts.values() if host.raft.is_leader)


disks: dict[str, bytes] = {}  # stands for files that you flush
inboxes: dict[str, list[tuple[str, Message]]] = defaultdict(list)  # stands for your transport
hosts = {name: Host(name) for name in FOUNDERS}
for word in (b"one", b"two", b"three"):
    settle().propose(Kind.COMMANDS, word)
settle()

del hosts["a"], disks["a"]  # a has lost its disk, so its replacement needs a new name
hosts["d"] = Host("d")
settle().propose_change(Remove("a"))
settle().propose_change(AddLearner("d", promote=True))
settle().propose(Kind.COMMANDS, b"four")
settle()

hosts = {name: Host(name) for name in hosts}
print("voters after a restart:", *settle().configuration.voters)
for name, host in hosts.items():
    print(name, "has:", *host.words)
