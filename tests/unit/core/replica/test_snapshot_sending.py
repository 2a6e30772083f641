"""Tests of sending snapshots: flow control, rate limit and resumption."""

from aegis_replication._core.consensus.messages import SnapshotReply
from aegis_replication._core.replica.events import ChunkRead
from aegis_replication._core.replica.snapshot_sending import WINDOW_CHUNKS, SnapshotRateLimiter, SnapshotSending
from aegis_replication.log import SnapshotMeta

META = SnapshotMeta(2, 20, 0, b"", 1)
CHUNK, TOTAL = 100, 1000


def sending(bytes_per_second: int = 0) -> SnapshotSending:
    made = SnapshotSending(1, SnapshotRateLimiter(bytes_per_second), CHUNK)
    made.start("b", META, 0.0)
    return made


def send(some: SnapshotSending, now_ms: float = 0.0) -> list[int]:
    """Read and send all chunks that may be sent now, and return their offsets."""
    sent: list[int] = []
    while reads := some.reads(now_ms):
        for read in reads:
            data = bytes(min(read.size_bytes, TOTAL - read.offset))
            if some.on_read(ChunkRead(1, read.target, read.meta, read.offset, TOTAL, data), now_ms):
                sent.append(read.offset)
    return sent


def take(some: SnapshotSending, offset: int) -> None:
    some.on_reply("b", SnapshotReply(3, META.id, offset), 0.0)


def test_sender_probes_with_one_chunk_then_fills_window() -> None:
    some = sending()

    first = send(some)
    take(some, 100)
    then = send(some)

    assert first == [0]
    assert then == [100, 200, 300, 400]
    assert some.in_flight_bytes("b") == WINDOW_CHUNKS * CHUNK
    take(some, 200)
    assert send(some) == [500], "an answer opens the window by one"


def test_restarted_transfer_resumes_at_followers_offset() -> None:
    some = sending()
    send(some)

    take(some, 700)

    assert send(some) == [700, 800, 900]


def test_lost_chunk_is_resent_once_despite_duplicate_replies() -> None:
    some = sending()
    send(some)
    take(some, 100)
    send(some)

    take(some, 100)  # the chunk at 200 came and didn't fit
    again = send(some)
    take(some, 100)
    take(some, 100)

    assert again == [100, 200, 300, 400]
    assert send(some) == []


def test_sender_pauses_when_followers_offset_keeps_decreasing() -> None:
    some = sending()
    send(some)
    take(some, 500)
    send(some)

    counts = []
    for offset in (400, 300, 200, 100, 0):
        take(some, offset)
        counts.append(len(send(some)))

    assert counts == [4, 4, 4, 0, 0]


def test_resumed_transfer_probes_at_the_acknowledged_offset() -> None:
    some = sending()
    send(some)
    take(some, 300)
    send(some)

    some.resume("b")

    assert send(some) == [300]


def test_rate_limit_is_shared_fairly_between_followers() -> None:
    pace = SnapshotRateLimiter(10_000)  # a chunk takes 10 ms
    some = SnapshotSending(1, pace, 100)
    for target in "bc":
        some.start(target, META, 1000.0)
    sent: list[tuple[float, str]] = []

    for now in range(1000, 2000):
        for read in some.reads(float(now)):
            some.on_read(ChunkRead(1, read.target, META, read.offset, 10**6, bytes(read.size_bytes)), now)
            some.on_reply(read.target, SnapshotReply(3, META.id, read.offset + read.size_bytes), now)
            sent.append((now, read.target))

    assert 100 <= len(sent) <= 107
    assert abs(sum(target == "b" for _, target in sent) - len(sent) / 2) <= 1
    assert some.due_ms > 1999


def test_missing_snapshot_file_cancels_transfer() -> None:
    some = sending()
    some.reads(0.0)

    assert not some.on_read(ChunkRead(1, "b", META, 0, 0, b""), 0.0)

    assert not some.transfers
    assert some.reads(0.0) == []


def test_single_chunk_snapshot_is_resent_from_followers_offset() -> None:
    some = SnapshotSending(1, SnapshotRateLimiter(0), TOTAL)
    some.start("b", META, 0.0)
    send(some)

    take(some, 136)  # the chunk was damaged from there on

    assert send(some) == [136]
