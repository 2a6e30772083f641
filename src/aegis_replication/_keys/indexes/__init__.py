"""What a key-value machine knows of indexes: the marks of bypassing writes, and the reads of lookups."""
