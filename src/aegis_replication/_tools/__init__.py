"""The programs of `aegis demo`, `aegis bench` and `aegis verify`, and the check of a storage engine."""
