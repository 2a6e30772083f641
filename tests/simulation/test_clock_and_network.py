"""The order of events on virtual time, and the faults that the simulated network injects and counts."""

from collections import Counter

from aegis_replication.simulation import CALM, Weather
from aegis_replication.simulation.clock import Clock
from aegis_replication.simulation.network import Network


class World:
    """A simulated network, with the packets that it has delivered."""

    def __init__(self, weather: Weather = CALM, seed: int = 1) -> None:
        self.clock = Clock(seed)
        self.faults: Counter[str] = Counter()
        self.arrived: list[bytes] = []
        self.network = Network(self.clock, self._arrive, weather=weather, faults=self.faults)

    def _arrive(self, source: str, target: str, packet: bytes) -> None:
        self.arrived.append(packet)

    def carry(self, count: int, source: str = "a", target: str = "b", *, once: bool = False) -> list[bytes]:
        for number in range(count):
            self.network.send(source, target, b"%03d" % number, once=once)
        self.clock.run_until(self.clock.now_ms + 10_000)
        return self.arrived


def test_events_run_in_time_order_with_ties_in_fifo_order() -> None:
    clock = Clock(1)
    seen: list[tuple[str, float]] = []
    for name, when_ms in [("late", 20.0), ("first", 5.0), ("second", 5.0), ("past", -3.0)]:
        clock.at(when_ms, lambda name=name: seen.append((name, clock.now_ms)))

    clock.run_until(100.0)

    assert seen == [("past", 0.0), ("first", 5.0), ("second", 5.0), ("late", 20.0)]
    assert (clock.now_ms, clock.steps) == (100.0, 4)


def test_named_random_streams_are_independent() -> None:
    clock = Clock(1)
    first = [clock.random("disk").random() for _ in range(3)]

    clock.random("network").random()

    assert [clock.random("disk").random() for _ in range(3)] == first
    assert Clock(2).random("disk").random() != first[0]


def test_fault_free_network_delivers_each_packet_once() -> None:
    world = World()

    assert sorted(world.carry(100)) == [b"%03d" % number for number in range(100)]
    assert not world.faults


def test_random_delays_reorder_packets() -> None:
    world = World(Weather(delay_mean_ms=10.0))

    assert world.carry(50) != sorted(world.arrived)


def test_network_counts_dropped_duplicated_and_delayed_packets() -> None:
    world = World(Weather(drop=0.2, duplicate=0.3, straggle=0.1))

    arrived = Counter(world.carry(500))

    assert world.faults["message_dropped"] == 500 - len(arrived)
    assert world.faults["message_duplicated"] == sum(count - 1 for count in arrived.values())
    assert world.faults["message_delayed"] > 10


def test_packets_on_a_connection_are_never_duplicated() -> None:
    world = World(Weather(duplicate=1.0))

    assert len(world.carry(20, once=True)) == 20


def test_cut_is_one_way_and_drops_packets_in_flight() -> None:
    world = World()
    world.network.send("a", "b", b"on its way")
    world.network.cut("a", "b")

    world.carry(5)
    answers = World.carry(world, 5, "b", "a")

    assert len(answers) == 5
    assert world.faults["partition_one_way"] == 6


def test_packets_delivered_over_a_link_can_be_recorded() -> None:
    world = World()
    kept: list[bytes] = []
    world.network.keep("a", "b", kept)
    world.carry(3)
    world.carry(2, "b", "a")

    world.network.keep_nothing()
    world.carry(3)

    assert sorted(kept) == [b"000", b"001", b"002"]
    assert len(world.arrived) == 8


def test_partition_blocks_both_directions_until_healed() -> None:
    world = World()
    world.network.split(["a"], ["b", "c"])
    world.carry(3, "a", "c")
    world.carry(3, "b", "a")
    assert not world.arrived

    world.network.heal()

    assert len(world.carry(3, "a", "c")) == 3
    assert world.faults["partition"] == 6


def test_slow_link_delays_only_one_direction() -> None:
    world = World()
    world.network.slow("a", "b", 1_000.0)
    world.network.send("a", "b", b"slow")
    world.network.send("b", "a", b"quick")

    world.clock.run_until(400.0)

    assert world.arrived == [b"quick"]
    assert world.faults["message_slowed"] == 1
