"""The parts of a replica that only older formats and releases need.

* `backups`: the backup requests of clients up to release 0.2.0.
"""
