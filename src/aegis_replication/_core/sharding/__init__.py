"""The engine of a sharded cluster: the catalog says where each shard should be, and its own leader makes it so."""
