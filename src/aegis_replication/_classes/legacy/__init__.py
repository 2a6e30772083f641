"""The parts of users' classes that only entry formats before FORMAT_EFFECTS (9) need, whose logs hold calls.

* `replaying`: how a replica runs a logged call. `_keys.instances.legacy` stores its changes.
* `programs`: the checks that every member can read a call, and that the target of a move has its class.
"""
