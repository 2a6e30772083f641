"""The types of users' values, and the check that a value reads back as it was written.

Replicated classes and collections share this package, so that both refuse the same losses.

Reading order:

1. `annotations`: the fields of dataclasses, structs and models.
2. `round_trip`, `field_errors`: the comparison of a value with its decoded copy, and where they differ.
3. `unions`: the refusal of a type that would crash msgspec.
4. `models`, `subclasses`, `hooks`, `booleans`: the arguments and results of an engine's requests.
"""
