"""The replicated state of users' classes. A leader runs each command, and the log holds its effect.

Reading order:

1. `messages`: the calls that clients send, and the effects that a leader logs in their place.
2. `encoded`, `patches`: an instance as bytes, and how an effect changes them.
3. `classes`: the interface to a user's class, which `_classes` implements.
4. `table`, `state`: the instances of one class, and of all classes in a group.
   `meanings`, `doubts`: whether a class would misread what another version of it has stored.
5. `snapshots`: their stored form.
6. `old_data`: the entry formats before effects, in which each replica runs each call.

Invariants:

- Applying an effect, saving, loading, splitting and merging need no class, and no error of a class stops them.
- An effect applies only to the state that its command ran on, which a token identifies.
- Replicas hold equal bytes for each instance that an effect has written.
"""
