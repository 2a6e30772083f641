"""The host of a node: it connects the core to a disk, a network and a clock."""
