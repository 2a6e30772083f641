"""Benchmarks of node processes with durable storage: throughput, latency, failover and the cost of shards."""
