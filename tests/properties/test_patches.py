"""A patch turns one value into another, and a small change of a large attribute has a small effect."""

from dataclasses import dataclass
from random import Random

import msgspec
import pytest

import aegis_replication as aegis
from aegis_replication._keys.instances.patches import Patch, apply_patch, make_patch
from tests.support import variants
from tests.support.instance_lab import EffectLab

LENGTH = 10_000


@variants.quick("random")
@pytest.mark.parametrize("alphabet", [b"a", b"ab", bytes(range(256))], ids=["constant", "binary", "random"])
def test_decoded_patch_turns_the_old_value_into_the_new_one(alphabet):
    for seed in range(200):
        random = Random(seed)
        new = bytearray(old := bytes(random.choices(alphabet, k=random.choice((0, 255, 256, 300, 6000)))))
        for _ in range(random.choice((0, 1, 3, 200))):
            start, source, length = random.randint(0, len(new)), random.randint(0, len(old)), random.choice((0, 1, 40))
            inserted = random.choice((old[source : source + length], random.randbytes(length)))
            new[start : start + random.choice((0, 1, 40))] = inserted

        patch = msgspec.msgpack.decode(msgspec.msgpack.encode(make_patch(old, bytes(new))), type=Patch)

        assert apply_patch(old, patch) == new, f"seed {seed}"


@dataclass
class Event:
    description: str
    number: int


def event(number):
    return Event("a text that all events share, and that is longer than a probe", number)


class Large(aegis.StateMachine):
    numbers: list[int] = []  # noqa: RUF012
    events: list[Event] = []  # noqa: RUF012
    names: set[str] = set()  # noqa: RUF012
    by_key: dict[str, list[int]] = {}  # noqa: RUF012
    text: str = ""

    @aegis.command
    def fill(self, seed: int) -> None:
        self.numbers = Random(seed).choices(range(1000), k=LENGTH)
        self.events, self.names = list(map(event, range(LENGTH))), set(map(str, range(LENGTH)))
        self.by_key, self.text = {"key": self.numbers}, " ".join(map(str, self.numbers))

    @aegis.command
    def change(self, how: str, at: int) -> None:
        CHANGES[how](self, at)


CHANGES = {
    "append": lambda large, at: large.numbers.append(at),
    "append an object": lambda large, at: large.events.append(event(at)),
    "append in a dict": lambda large, at: large.by_key["key"].append(at),
    "pop and append": lambda large, at: large.numbers.append(large.numbers.pop(0) + 1),
    "pop and append an object": lambda large, at: (large.events.pop(0), large.events.append(event(-at))),
    "insert": lambda large, at: large.numbers.insert(at, -1),
    "set a field": lambda large, at: setattr(large.events[at], "number", -1),
    "edit a text": lambda large, at: setattr(large, "text", large.text[:at] + "edited" + large.text[at + 3 :]),
    "add to a set": lambda large, at: large.names.add(f"{at}.5"),
}


@pytest.mark.long
@pytest.mark.parametrize("seed", range(2))
def test_small_change_of_a_large_attribute_logs_less_than_a_kilobyte(seed):
    lab, random = EffectLab(Large), Random(seed)
    lab.call(b"k", Large.fill, seed)

    for how in CHANGES:
        effect = lab.effect(b"k", Large.change, how, random.randrange(LENGTH))
        lab.apply(effect)

        assert effect.changes, how
        assert len(msgspec.msgpack.encode(effect)) < 1000, how
    stored, drafted = lab.decoded("Large", b"k"), lab.leader.drafts["Large", b"k"].instance
    assert all(stored[name] == drafted[name] for name in Large._aegis_attributes)
