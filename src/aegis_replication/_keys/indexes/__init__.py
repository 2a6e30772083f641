"""Index support in the key-value machine: the marks of bypassing writes, and the reads of lookups."""
