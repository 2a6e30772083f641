"""The loads, servers and plots that the programs of benchmarks/ share or start."""
