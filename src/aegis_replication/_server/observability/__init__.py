"""What operators' tools get to see of a node: log lines, metrics, versions, and rows of a table of the cluster."""
