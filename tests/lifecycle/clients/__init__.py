"""The parts from which the workloads are built.

| Module | Contents |
| --- | --- |
| `workload` | the base class |
| `programs` | long-lived processes, each with one client |
| `load` | calls at a given rate, by which `progress` judges a slow or overloaded cluster |
| `bank`, `books` | the tellers and the model of the workloads that move money |
| `targets` | keys, instances of a class and an engine's commands, behind one interface |
| `object_model`, `object_copies` | the values that CRDT objects must have, and the disks that must hold them |
| `object_limits` | patches that make a few objects slow to copy, and quick to collect |
"""
