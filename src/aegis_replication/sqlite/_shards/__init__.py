"""The rules of an engine with `shard_by`, under which no split changes an answer."""
