"""A cluster that gains shards while it runs: its nodes, its checks and its scenario."""
