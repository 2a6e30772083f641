"""The disk store: the rows of all groups of a node in one embedded engine. See docs/how-to/disk-store.md."""
