"""The fault injectors, one for each kind of fault, and the nemesis that runs those of a plan."""

from aegis_replication.simulation.faults.nemesis import Nemesis

__all__ = ["Nemesis"]
