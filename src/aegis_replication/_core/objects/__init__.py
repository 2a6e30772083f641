"""Objects: the CRDTs that a cluster replicates. Their requests, their methods, and the store of one node."""
