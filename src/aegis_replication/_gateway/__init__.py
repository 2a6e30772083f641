"""A stateless gateway that serves the etcd v3 API, over gRPC and JSON, from a cluster without shards."""
