"""The parts of users' classes that only entry formats before FORMAT_EFFECTS (9) need, whose logs hold calls.

* `replaying`: how a replica runs a logged call. `_keys.instances.old_data` stores its changes.
* `values`, `ordered_sets`: the rules by which values have equal bytes and the same order on all replicas.
* `newer_fields`: how a logged call keeps the fields that another version of the class has stored.
"""
