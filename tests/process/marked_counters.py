"""An engine whose requests have no marks on 0.11.0, and declare their keys on later releases.

`Increment` and `Count` are encoded like those of counting_engines.py, so counting_client.py can call them.
"""

import json
from collections import Counter

from aegis_replication import __version__, storage_engine
from aegis_replication.storage_engine import Command, Query, Splittable, StorageEngine, handles

Name = str if __version__ == "0.11.0" else storage_engine.ShardKey[str]


class Increment(Command[int], frozen=True, tag=1):
    name: Name


class Count(Query[int], frozen=True, tag=2):
    name: Name


class IncrementMany(Command[int], frozen=True, tag=3):
    names: list[Name]


class CountMany(Query[dict[str, int]], frozen=True, tag=4):
    names: list[Name]


class Misplaced(Query[dict[str, int]], frozen=True, tag=5):
    """The counters that a shard stores but doesn't own."""


class Counters(StorageEngine, Splittable):
    kind = "marked-counters"

    def open(self, directory):
        file = directory / "counts.json"
        self.counts = Counter(json.loads(file.read_text()) if file.exists() else {})

    def checkpoint(self, directory):
        (directory / "counts.json").write_text(json.dumps(self.counts))

    def digest(self):
        return json.dumps(self.counts, sort_keys=True).encode()

    def close(self):
        pass

    def prune(self, after):
        for name in self.misplaced(Misplaced()):
            del self.counts[name]

    @handles(Increment)
    def increment(self, command):
        self.counts[command.name] += 1
        return self.counts[command.name]

    @handles(Count)
    def count(self, query):
        return self.counts[query.name]

    @handles(IncrementMany)
    def increment_many(self, command):
        self.counts.update(command.names)
        return len(command.names)

    @handles(CountMany)
    def count_many(self, query):
        return {name: self.counts[name] for name in query.names}

    @handles(Misplaced)
    def misplaced(self, query):
        return {name: count for name, count in self.counts.items() if not self.replica.owns(name)}
