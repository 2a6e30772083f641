"""Run each transcript's commands on a cluster, and compare the output with the transcript.

A transcript consists of blocks, separated by blank lines: commands, `----`, and the cluster's output. Lines that begin
with `#` are comments. `quietly COMMAND` omits messages and disk writes. The name `leader` stands for the leader of the
latest term. `Teller` defines the commands.

A cluster begins in the newest entry format unless `format=` names another, so that its log has no entry for the switch.
"""

from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from aegis_replication._core.consensus.changes import AddLearner, Demote, Promote, Remove, Replace
from aegis_replication._core.consensus.messages import (
    AppendEntries,
    AppendReply,
    InstallSnapshot,
    Message,
    RequestVote,
    SnapshotReply,
    TimeoutNow,
    VoteReply,
)
from aegis_replication._core.consensus.output import Output
from aegis_replication.errors import AegisError
from aegis_replication.log import FORMAT_HIGHEST, Entry, EntryId, LogWrite
from tests.support.raft_cluster import Cluster
from tests.support.raft_replicas import (
    terms_of,
)

DIRECTORY = Path(__file__).parent
TRANSCRIPTS = sorted(DIRECTORY.glob("*.txt"))


@pytest.mark.parametrize("path", TRANSCRIPTS, ids=lambda path: path.stem)
def test_cluster_output_matches_transcript(path: Path, is_rewriting: bool) -> None:
    written = path.read_text(encoding="utf-8")

    said = retell(written)

    if is_rewriting:
        path.write_text(said, encoding="utf-8")
    else:
        assert said == written, f"{path.name}: if the cluster is right, run pytest tests/scenarios --rewrite"


def test_transcript_files_are_found() -> None:
    assert len(TRANSCRIPTS) > 20


def test_wrong_transcript_differs_from_actual_output() -> None:
    said = retell("cluster a b c\nelect a\n----\nnothing happens\n")

    assert "a: leader in term 2" in said
    assert "nothing happens" not in said


def retell(transcript: str) -> str:
    """Return the transcript with the cluster's actual output."""
    teller = Teller()
    blocks = []
    for block in transcript.strip().split("\n\n"):
        commands = block.split("\n----")[0].splitlines()
        if all(line.startswith("#") for line in commands):
            blocks.append("\n".join(commands))
            continue
        for line in commands:
            if not line.startswith("#"):
                teller.do(line)
        blocks.append("\n".join([*commands, "----", *teller.take()]))
    return "\n\n".join(blocks) + "\n"


class TellingCluster(Cluster):
    """A cluster that records everything it does."""

    def __init__(self, names: Iterable[str], *, format: int = FORMAT_HIGHEST, **options: Any) -> None:
        self._first_format = format
        super().__init__(names, **options)

    def start(self, name: str) -> None:
        self.bootstrap = replace(self.bootstrap, format=self._first_format)
        super().start(name)

    def tell_to(self, tell: Callable[[str], None]) -> None:
        self._tell = tell

    def on_output(self, name: str, output: Output) -> None:
        tell = self._tell
        for change in output.changes:
            following = f" of {change.leader}" if change.leader not in (None, name) else ""
            tell(f"{name}: {change.role}{following} in term {change.term}: {change.why}")
        for target, message in output.messages:
            lost = " (lost)" if (name, target) in self.cuts or target not in self.rafts else ""
            tell(f"  {name} -> {target}: {describe(message)}{lost}")
        if output.write is not None:
            tell(f"  {name} writes {describe_write(output.write)}")
        if output.committed:
            tell(f"{name}: applies {ids(output.committed)}")
        for ticket, index in output.reads:
            tell(f"{name}: read {ticket} may be served at {index}")
        for target in output.snapshot_targets:
            tell(f"{name}: {target} needs the snapshot")
        for source, chunk in output.received_chunks:
            tell(f"  {name} stores bytes {chunk.offset} to {chunk.offset + len(chunk.data)} of a snapshot of {source}")

    def _send_chunk(self, name: str, target: str, offset: int) -> None:
        super()._send_chunk(name, target, offset)
        self._tell(f"  {name} -> {target}: {describe(self.network[-1][2])}")


class Teller:
    """Runs a transcript's commands on a cluster."""

    def __init__(self) -> None:
        self.cluster = TellingCluster("a")
        self.lines: list[str] = []
        self.is_quiet = False

    def take(self) -> list[str]:
        lines, self.lines = self.lines, []
        return lines or ["(nothing)"]

    def tell(self, line: str) -> None:
        if not (self.is_quiet and line.startswith("  ")):
            self.lines.append(line)

    def do(self, line: str) -> None:
        verb, *words = line.split()
        self.is_quiet = verb == "quietly"
        if self.is_quiet:
            verb, *words = words
        try:
            COMMANDS[verb](self, *(self.cluster.leader if word == "leader" else word for word in words))
        except AegisError as error:
            self.tell(f"{type(error).__name__}: {error}")

    def start_cluster(self, *words: str) -> None:
        """cluster NAME... [voters=abc] [seed=N] [format=N] [any setting of RaftConfig=N]: boot all on clean disks."""
        names = [word for word in words if "=" not in word]
        settings = dict(word.split("=") for word in words if "=" in word)
        voters = settings.pop("voters", None)
        numbers = {key: int(value) for key, value in settings.items() if value not in ("on", "off")}
        switches = {key: value == "on" for key, value in settings.items() if value in ("on", "off")}
        self.cluster = TellingCluster(names, voters=voters, **numbers, **switches)
        self.cluster.tell_to(lambda line: None)
        self.cluster.run()
        self.cluster.tell_to(self.tell)

    def elect(self, name: str) -> None:
        """elect NAME: make it time out first, then run until idle."""
        self.cluster.elect(name)

    def time_out(self, name: str) -> None:
        """timeout NAME: advance only its clock to its deadline, then run until idle."""
        self.cluster[name].tick(self.cluster[name].deadline_ms)
        self.cluster.run()

    def expire_timer(self, name: str) -> None:
        """impatient NAME: advance its clock to its deadline, and do nothing else."""
        self.cluster[name].tick(self.cluster[name].deadline_ms)
        self.cluster.take(name)

    def pass_time(self, duration_ms: str) -> None:
        """pass MS: time passes for all, in steps of 10 ms."""
        self.cluster.pass_time(float(duration_ms))

    def propose(self, name: str, *payloads: str) -> None:
        """propose NAME COMMAND...: append the commands there, without sending anything."""
        for payload in payloads:
            self.cluster.propose(payload.encode(), to=name)

    def put(self, name: str, *payloads: str) -> None:
        """put NAME COMMAND...: propose the commands one by one, and run until idle after each."""
        for payload in payloads:
            self.cluster.propose(payload.encode(), to=name)
            self.cluster.run()

    def read(self, name: str) -> None:
        """read NAME: start a linearizable read, then run until idle."""
        self.cluster[name].read()
        self.cluster.run()

    def run(self, rounds: str = "") -> None:
        """run [N]: run until idle, or for N rounds (take all output, finish writes, deliver messages)."""
        self.cluster.run(int(rounds) if rounds else None)

    def take_output(self, name: str) -> None:
        """take NAME: process its output. Writes wait for the disk, and messages for `deliver`."""
        self.cluster.take(name)

    def finish(self, name: str, count: str = "1000") -> None:
        """finish NAME [N]: its disk finishes all, or the N oldest, of its writes."""
        self.cluster.finish_writes(name, int(count))

    def deliver(self, source: str, target: str, count: str = "1000") -> None:
        """deliver A B [N]: deliver all, or the N oldest, messages in flight from A to B."""
        for _ in range(int(count)):
            positions = [
                position for position, packet in enumerate(self.cluster.network) if packet[:2] == (source, target)
            ]
            if not positions:
                return
            self.cluster.deliver(positions[0])

    def keep_back(self, source: str, target: str) -> None:
        """late A B: hold back the messages in flight from A to B until `arrive`."""
        self.late = [packet for packet in self.cluster.network if packet[:2] == (source, target)]
        self.cluster.network = [packet for packet in self.cluster.network if packet not in self.late]

    def arrive(self) -> None:
        """arrive: release the messages that `late` held back."""
        self.cluster.network += self.late
        self.late = []

    def lose(self) -> None:
        """lose: drop all messages in flight."""
        self.cluster.network.clear()

    def cut(self, one: str, *others: str) -> None:
        """cut A B...: no messages between A and each of these, either way."""
        for other in others:
            self.cluster.cut(one, other)

    def cut_one_way(self, one: str, *others: str) -> None:
        """cut-one-way A B...: no messages from A to these."""
        for other in others:
            self.cluster.cut(one, other, one_way=True)

    def isolate(self, name: str) -> None:
        """isolate NAME: no messages to or from it."""
        self.cluster.isolate(name)

    def heal(self) -> None:
        """heal: all links work again."""
        self.cluster.heal()

    def crash(self, *names: str) -> None:
        """crash NAME...: at once; unfinished writes are lost."""
        for name in names:
            self.cluster.crash(name)

    def start(self, *names: str) -> None:
        """start NAME...: restart it from its disk."""
        for name in names:
            self.cluster.start(name)

    def hold_disk(self, *names: str) -> None:
        """hold-disk NAME...: keep its writes pending until `finish`."""
        self.cluster.held_disks.update(names)

    def release_disk(self, *names: str) -> None:
        """release-disk NAME...: its writes finish by themselves again."""
        self.cluster.held_disks.difference_update(names)

    def save_snapshot(self, name: str, keep_from: str = "") -> None:
        """snapshot NAME [KEEP]: save its applied state. Its log then starts after the snapshot, or at entry KEEP."""
        self.cluster.snapshot(name, keep_from=int(keep_from) if keep_from else None)

    def lose_peer(self, name: str, peer: str) -> None:
        """lost-peer NAME PEER: NAME sees its connection to PEER break."""
        self.cluster[name].on_peer_disconnected(peer)
        self.cluster.run()

    def hand_over(self, leader: str, target: str) -> None:
        """timeout-now LEADER TARGET: the leader asks TARGET to start an election."""
        self.cluster[target].step(leader, TimeoutNow(self.cluster[leader].term))
        self.cluster.run()

    def change(self, leader: str, what: str, *words: str) -> None:
        """change LEADER add X [promote], promote X, demote X, remove X, replace X Y, [jointly]: then run until idle."""
        joint = words[-1] == "jointly"
        names = [word for word in words if word not in ("jointly", "promote")]
        kind = {"add": AddLearner, "promote": Promote, "demote": Demote, "remove": Remove, "replace": Replace}[what]
        options = {"promote": True} if what == "add" and "promote" in words else {}
        if self.cluster[leader].propose_change(kind(*names, **options), joint=joint) is None:
            self.tell(f"{leader}: it is so already")
        self.cluster.run()

    def transfer(self, leader: str, *target: str) -> None:
        """transfer LEADER [TARGET]: transfer leadership, then run until idle."""
        self.cluster[leader].transfer(*target)
        self.cluster.run()

    def show_members(self, *names: str) -> None:
        """members NAME...: show each one's current voters, outgoing voters, learners and configuration index."""
        for name in names or sorted(self.cluster.rafts):
            raft = self.cluster[name]
            held = raft.configuration
            halves = " and ".join("".join(half) for half in (held.voters, held.outgoing) if half)
            learners = f", learners {''.join(held.learners)}" if held.learners else ""
            self.tell(f"{name}: voters {halves}{learners} since entry {raft.configuration_index}")

    def show_format(self) -> None:
        """format: show each one's entry format and configuration index."""
        for name, raft in sorted(self.cluster.rafts.items()):
            self.tell(f"{name}: format {raft.configuration.format} since entry {raft.configuration_index}")

    def show(self, *names: str) -> None:
        """status [NAME...]: role, term, leader, vote, log, commit index and applied index of each."""
        for name in names or sorted(self.cluster.rafts):
            raft = self.cluster[name]
            start = f"{raft.log.base.index}| " if raft.log.base.index else ""
            terms = " ".join(map(str, terms_of(raft)))
            log = raft.log
            self.tell(
                f"{name}: {raft.role} term {raft.term} leader {raft.leader or '-'} voted {raft.voted_for or '-'} "
                f"log [{start}{terms}] durable {log.durable} committed {log.committed} applied {raft.applied_to}"
            )


COMMANDS: dict[str, Callable[..., None]] = {
    "cluster": Teller.start_cluster,
    "elect": Teller.elect,
    "timeout": Teller.time_out,
    "impatient": Teller.expire_timer,
    "pass": Teller.pass_time,
    "propose": Teller.propose,
    "put": Teller.put,
    "read": Teller.read,
    "run": Teller.run,
    "take": Teller.take_output,
    "finish": Teller.finish,
    "deliver": Teller.deliver,
    "late": Teller.keep_back,
    "arrive": Teller.arrive,
    "lose": Teller.lose,
    "cut": Teller.cut,
    "cut-one-way": Teller.cut_one_way,
    "isolate": Teller.isolate,
    "heal": Teller.heal,
    "crash": Teller.crash,
    "start": Teller.start,
    "hold-disk": Teller.hold_disk,
    "release-disk": Teller.release_disk,
    "snapshot": Teller.save_snapshot,
    "lost-peer": Teller.lose_peer,
    "timeout-now": Teller.hand_over,
    "status": Teller.show,
    "change": Teller.change,
    "transfer": Teller.transfer,
    "members": Teller.show_members,
    "format": Teller.show_format,
}


def ids(entries: list[Entry] | tuple[Entry, ...]) -> str:
    """Format the entries as term:index, first to last."""
    first, last = text(entries[0].id), text(entries[-1].id)
    return first if first == last else f"{first} to {last}"


def text(at: EntryId) -> str:
    return f"{at.term}:{at.index}"


def describe(message: Message) -> str:
    """Describe a message briefly: its kind, its term, and any unusual fields."""
    kind = type(message).__name__
    words = [kind, str(message.term)]
    if isinstance(message, RequestVote):
        words += ["last", text(message.last), *["pre"] * message.pre, *["force"] * message.force]
    elif isinstance(message, VoteReply):
        words += ["granted" if message.granted else "refused", *["pre"] * message.pre]
    elif isinstance(message, AppendEntries):
        words += ["after", text(message.previous), "commit", str(message.commit)]
        words += ["round", str(message.round)] if message.round else []
        words += ["entries", ids(message.entries)] if message.entries else []
    elif isinstance(message, AppendReply):
        words += ["round", str(message.round)] if message.round else []
        words += ["matched", str(message.matched)] if message.matched else []
        words += ["refused", str(message.refused), "hint", text(message.hint)] if message.refused else []
    elif isinstance(message, InstallSnapshot):
        words += ["at", text(message.meta.id), "bytes", str(message.offset), "to"]
        words += [str(message.offset + len(message.data)), "of", str(message.total_bytes)]
    elif isinstance(message, SnapshotReply):
        words += ["at", text(message.snapshot)]
        words += ["installed", str(message.installed)] if message.installed else ["wants", str(message.next_offset)]
    return " ".join(words)


def describe_write(write: LogWrite) -> str:
    """Describe the parts of a write, in the order in which they reach the disk."""
    parts = []
    if write.snapshot is not None:
        parts.append(f"snapshot {text(write.snapshot.id)}" + (", whole log reset" if write.reset else ""))
    if write.hard_state is not None:
        parts.append(f"term {write.hard_state.term} vote {write.hard_state.voted_for or '-'}")
    if write.entries:
        parts.append(f"entries {ids(write.entries)}")
    return ", ".join(parts)
