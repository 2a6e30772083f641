"""Deciding from the stored values whether a class may read data whose record doesn't name a union's alternative.

Such a record was made before the union existed, or by an earlier release that gave several alternatives one path. It
binds an alternative only in the stored values that the alternative's own record doesn't cover. The first effect after
that check completes the own record, and marks it as checked. From then on, the records suffice again.
"""

from collections.abc import Iterable, Iterator
from typing import Final

from aegis_replication._keys.instances.classes import InstanceClass
from aegis_replication._keys.instances.encoded import EncodedInstance
from aegis_replication._keys.instances.meanings import Binding, explain, holder_records, misreading
from aegis_replication._keys.instances.messages import CHECKED_SUFFIX, DEFAULTS_SUFFIX, Meanings

_IF_NEVER_STORED: Final = (
    ". The record doesn't say which struct was stored, so if this one has never been stored outside a union, give it "
    "__only_in_unions__ = True"
)


class Doubts:
    """The bindings of a table that no check has settled, and the outcome of checking them against its instances."""

    def __init__(self, stored: Meanings, cls: InstanceClass, untagged: Iterable[Binding]) -> None:
        self._stored, self._cls = stored, cls
        self.bindings = [each for each in untagged if self._is_contradicted(each) or self._may_lack_values(each)]
        # Whether queries need the check too. Otherwise it only finds what the next effect must record.
        self.may_misread = any(self._is_contradicted(each) and not each.is_excused for each in self.bindings)
        self.conflict = ""  # after `check`: why the class would misread the data
        self.findings: Meanings = {}  # after `check`: what the next effect must record

    def check(self, instances: Iterable[EncodedInstance]) -> Iterator[int]:
        """Read all instances of the table, and set `conflict` or `findings`. Yield the size of each part read."""
        relied: Meanings = {each.reader: {} for each in self.bindings}
        for instance in instances:
            yield from self._cls.add_relied_meanings(relied, instance)
        findings: Meanings = {}
        for binding in self.bindings:
            reader, used = binding.reader, self._meanings_used(binding, relied[binding.reader])
            if conflict := self._find_conflict(binding, used):
                self.conflict = conflict
                return
            if used:
                findings.setdefault(reader, {}).update(used)
            others = self._stored[binding.key].items() - self._cls.readings[reader].items()
            foreign = sorted(_entry(name, value) for name, value in others)
            findings.setdefault(reader + CHECKED_SUFFIX, {}).update(dict.fromkeys(foreign, ""))
        self.findings = findings

    def _unchecked(self, binding: Binding) -> dict[str, str]:
        """Return the entries of a binding's record from which no earlier check has released its reader."""
        checked = self._stored.get(binding.reader + CHECKED_SUFFIX, {})
        return {name: value for name, value in self._stored[binding.key].items() if _entry(name, value) not in checked}

    def _is_contradicted(self, binding: Binding) -> bool:
        """Return whether the reader would misread a value that the record describes."""
        return bool(misreading(self._unchecked(binding), self._cls.readings[binding.reader]))

    def _may_lack_values(self, binding: Binding) -> bool:
        """Return whether another alternative may have displaced the reader's meanings from the record."""
        is_shared = binding.reader in self._cls.shared_paths.get(binding.path, ())
        return is_shared and binding.reader + CHECKED_SUFFIX not in self._stored

    def _meanings_used(self, binding: Binding, relied: dict[str, str]) -> dict[str, str]:
        """Return those of a reader's `relied` meanings that its own record must have."""
        if binding.reader.endswith(DEFAULTS_SUFFIX) and binding.reader not in self._cls.meanings:
            # Without `omit_defaults`, a field that no record names was added later, and its default may change.
            return {name: value for name, value in relied.items() if name in self._own_entries(binding)}
        unnamed = {value for name, value in relied.items() if name == value}
        former = {name: value for name, value in self._own_entries(binding).items() if value in unnamed}
        named = {name: value for name, value in relied.items() if name != value}
        return named | ({} if binding.is_excused else self._uncovered(binding, former))

    def _own_entries(self, binding: Binding) -> dict[str, str]:
        """Return the unchecked entries of a record, without those that other alternatives can have put there.

        Earlier releases compared a shared record with its last alternative, so that one answers for all entries.
        """
        readings, sharers = self._cls.readings, self._cls.shared_paths.get(binding.path, [])
        writers = [each for each in sharers if self._may_have_written(binding.path, each)]
        others = [readings[each] for each in writers if binding.reader in sharers[:-1]]
        return {
            name: value
            for name, value in self._unchecked(binding).items()
            if readings[binding.reader].get(name) == value or all(each.get(name) != value for each in others)
        }

    def _may_have_written(self, path: str, reader: str) -> bool:
        """Return False if a write by the alternative at `reader` would have recorded fields that the table lacks."""
        readings = self._cls.readings
        for old, new, kind in holder_records(path, reader):
            if old + kind in self._stored and self._cls.shared_paths.get(old + kind, [""])[-1] == new + kind:
                required = readings[new + kind].keys() - readings[new + DEFAULTS_SUFFIX]
                if required - self._stored[old + kind].keys():
                    return False
        return True

    def _uncovered(self, binding: Binding, meanings: dict[str, str]) -> dict[str, str]:
        """Return the `meanings` that the reader's own record lacks. After a merge, that may be the other shard's."""
        record = self._stored.get(binding.reader, {}) if binding.key == binding.path else {}
        numbers = {value for value in record.values() if value.lstrip("-").isdigit()}
        names = {name for name, value in meanings.items() if record.get(name) == value or value in numbers}
        return {name: value for name, value in meanings.items() if name not in names}

    def _find_conflict(self, binding: Binding, used: dict[str, str]) -> str:
        """Say how the reader would misread stored values, which rely on the meanings `used`; "" if it wouldn't."""
        if binding.is_excused or not self._is_contradicted(binding):
            return ""
        own, record = self._cls.readings[binding.reader], self._stored[binding.key]
        uncovered = self._uncovered(binding, used)
        uncovered = {name: value for name, value in uncovered.items() if not own.get(name) == record.get(name) == value}
        entries = {
            name: value
            for name, value in self._own_entries(binding).items()
            if name in uncovered or value in uncovered.values()
        }
        if not (fault := misreading(entries, own)):
            return ""
        # In these cases, an alternative's values can lack a record although they were stored within the union.
        is_unsure = binding.key != binding.path or binding.reader.endswith(DEFAULTS_SUFFIX)
        return explain(fault, binding.path, binding.reader) + (_IF_NEVER_STORED if is_unsure else "")


def _entry(name: str, value: str) -> str:
    """Return an entry of a record as a name, so that those of merged shards can't contradict each other."""
    return f"{name} = {value}"
