"""The disk store: the rows of all groups of a node in one embedded engine. See docs/disk-store.md."""
