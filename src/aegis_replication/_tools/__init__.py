"""The programs of `aegis demo`, `aegis bench` and `aegis verify`."""
