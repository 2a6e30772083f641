"""Deterministic simulation: the production engine and log in one thread, on virtual time, with injected faults."""

from aegis_replication.simulation.cluster import Cluster
from aegis_replication.simulation.disk import DiskSpeed
from aegis_replication.simulation.mutants import MUTANTS, Mutant
from aegis_replication.simulation.network import CALM, Weather
from aegis_replication.simulation.recording import Recording, load_recording, replay, save_recording
from aegis_replication.simulation.report import Report, Violation
from aegis_replication.simulation.run import run, run_many

__all__ = [
    "Cluster",
    "Weather",
    "CALM",
    "DiskSpeed",
    "run",
    "run_many",
    "Report",
    "Violation",
    "save_recording",
    "load_recording",
    "replay",
    "Recording",
    "MUTANTS",
    "Mutant",
]
