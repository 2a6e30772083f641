"""Comparing the meanings that a table has recorded with those of a class, or with those of another shard's table."""

import re
from functools import lru_cache
from itertools import count
from typing import Final, NamedTuple

from aegis_replication._keys.instances.messages import FIELDS_SUFFIX, Meanings

_MERGED: Final = re.compile(r" \(merged \d+\)$")
"""The end of a path whose meanings come from a merged shard, and contradict those at the path itself."""

_HOLDER_KINDS: Final = (FIELDS_SUFFIX, " (positions)")
_KIND: Final = re.compile(r"( \(\w+\))?$")
_STEP: Final = re.compile(r"(\[[^]]*\]|\.?[^.[(]+)(\([^)]*\))?")


class _Step(NamedTuple):
    """A step of a path: a place such as ".name", "[0]" or "[*]", and the tag of the struct there, or ""."""

    place: str
    tag: str


def find_conflict(stored: Meanings, own: Meanings) -> str:
    """Say how a class with the meanings `own` would misread data that has the meanings `stored`; "" if it wouldn't."""
    for key in sorted(stored):
        path = _MERGED.sub("", key)
        faults = [_misreading(stored[key], own[each]) for each in _readers(path, stored[key], own)]
        if faults and all(faults):
            what, remedy = faults[0]
            if f"{path} (merged 1)" in stored:
                remedy = "merged shards disagree on that, so read the plain stored values, and convert them"
            return f"{path} was stored with {what}: {remedy}"
        for each in _unrecorded_alternatives(key, stored, own):
            if fault := _misreading(stored[key], own[each]):
                return (
                    f"{path} was stored with {fault[0]} in {each}: {fault[1]}. If that alternative of the union is "
                    "new, give its field another name, because the record doesn't say which one was stored"
                )
    return ""


def inherited(stored: Meanings, added: Meanings, own: Meanings) -> Meanings:
    """Return `added`, with the meanings that a new path may have been recorded with before it had its tag."""
    joined = dict(added)
    if added.keys() - stored:
        for key, names in sorted(stored.items()):
            for new in added.keys() & _unrecorded_alternatives(key, stored, own):
                joined[new] = joined[new] | {name: value for name, value in names.items() if name in own[new]}
    return joined


def unknown_fields(stored: Meanings, own: Meanings) -> set[str]:
    """Return the paths of the stored fields that a class with the meanings `own` lacks."""
    unknown: set[str] = set()
    for path, names in stored.items():
        if path.endswith(FIELDS_SUFFIX) and len(readers := _readers(path, names, own)) == 1:
            unknown |= {f"{readers[0].removesuffix(FIELDS_SUFFIX)}.{name}" for name in names.keys() - own[readers[0]]}
    return unknown


def contradicted_path(one: Meanings, other: Meanings) -> str:
    """Return a path at which the data of two tables has different meanings; "" if there is none."""
    return next((path for path in sorted(one.keys() & other) if _contradict(one[path], other[path])), "")


def can_contradict(meanings: Meanings) -> bool:
    """Return whether another version of a class could contradict `meanings`."""
    return not all(path.endswith(FIELDS_SUFFIX) for path in meanings)


def set_apart(donor: Meanings, receiver: Meanings) -> Meanings:
    """Return the meanings of `donor`, with a path of their own for those that contradict the ones of `receiver`."""
    apart = dict(donor)
    for key in sorted(donor.keys() & receiver):
        if _contradict(donor[key], receiver[key]):
            keys = (f"{_MERGED.sub('', key)} (merged {number})" for number in count(1))
            apart[next(each for each in keys if each not in receiver and each not in apart)] = donor[key]
            del apart[key]
    return apart


def _contradict(one: dict[str, str], other: dict[str, str]) -> bool:
    """Return whether the meanings of one path in two tables can't be joined."""
    return bool(_misreading(one, other) or _misreading(other, one))


def _misreading(stored: dict[str, str], members: dict[str, str]) -> tuple[str, ...]:
    """Return what a class with `members` would misread at one path, and the remedy; nothing if it reads all."""
    for name, value in stored.items():
        if name in members and members[name] != value:
            return f"{name} = {value}, which this class makes {members[name]}", "restore that"
        # A number that has another name may have been reused. Release 0.3.0 has recorded text values too.
        is_reused = name not in members and value.lstrip("-").isdigit() and value in members.values()
        if is_reused and not any(members.get(alias) == value == each for alias, each in stored.items()):
            other = next(each for each in members if members[each] == value)
            return f"{name} = {value}, which this class calls {other}", f"keep the name {name}"
    return ()


def _readers(path: str, names: dict[str, str], own: Meanings) -> list[str]:
    """Return the paths of a class that may read the values which were stored at `path`, and have these `names`.

    A changed type can read the same bytes at another path: a struct has gained or lost its tag, a list has become a
    tuple, or a dict a struct. If several paths may read the values, those that know one of the names do.
    """
    if path in own:
        return [path]
    kind, steps = _parse(path)
    known, in_same_places = [], []
    for other in own:
        other_kind, other_steps = _parse(other)
        if kind == other_kind and len(steps) == len(other_steps) and all(map(_may_read, steps, other_steps)):
            if names.keys() & own[other]:
                known.append(other)
            if [each.place for each in steps] == [each.place for each in other_steps]:
                in_same_places.append(other)
    return known or in_same_places


def _unrecorded_alternatives(key: str, stored: Meanings, own: Meanings) -> list[str]:
    """Return the tagged paths of a class that have no record of their own, and for which the one at `key` may stand.

    Releases before 0.11.0 recorded no tag outside a union.
    """
    path, names = _MERGED.sub("", key), stored[key].keys()
    kind, steps = _parse(path)
    if kind in (FIELDS_SUFFIX, " (defaults)") or (path in own and _has_same_holders(path, stored, own)):
        return []
    found = []
    for other in sorted(own.keys() - stored):
        other_kind, other_steps = _parse(other)
        is_alike = kind == other_kind and len(steps) == len(other_steps) and all(map(_may_read, steps, other_steps))
        # An enum may lose a member, but a struct can't lose a position.
        has_names = names <= own[other].keys() if kind else bool(names & own[other].keys())
        if is_alike and has_names and any(new.tag and not old.tag for old, new in zip(steps, other_steps, strict=True)):
            found.append(other)
    return found


def _has_same_holders(path: str, stored: Meanings, own: Meanings) -> bool:
    """Return whether a class has a map for each stored map on the way to `path`, and an array for each array."""
    holders = (path[:at] + kind for at in range(len(path)) if path[at] == "." for kind in _HOLDER_KINDS)
    return all(each in own for each in holders if each in stored)


def _may_read(stored: _Step, own: _Step) -> bool:
    """Return whether a class may find at `own` what was stored at `stored`."""
    if stored.tag and own.tag and stored.tag != own.tag:
        return False
    places = {stored.place, own.place}
    if len(places) == 1 or "[key]" in places:
        return len(places) == 1
    return "[*]" in places or stored.place[0] != own.place[0]  # a field and a position


@lru_cache(4096)
def _parse(path: str) -> tuple[str, tuple[_Step, ...]]:
    """Return the suffix of a path, such as " (positions)", and its steps."""
    steps, kind, *_ = _KIND.split(path, maxsplit=1)
    return kind or "", tuple(_Step(*each) for each in _STEP.findall(steps))
