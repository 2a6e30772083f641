"""The engine of a sharded cluster. The catalog stores placements, and each shard's leader reconciles its members."""
