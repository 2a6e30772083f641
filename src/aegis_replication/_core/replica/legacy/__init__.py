"""The parts of a replica that only older formats and releases need.

* `calls`: logging the calls of users' classes in entry formats before 9, and discarding them after the switch.
* `backups`: the backup requests of clients up to release 0.2.0.
"""
