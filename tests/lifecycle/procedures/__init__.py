"""The manual's procedures, by name. tests/what-is-simulated.md says for which section each stands."""

# Importing the modules fills the registry.
from tests.lifecycle.procedures import (  # noqa: F401
    disasters,
    divergence,
    members,
    replacements,
    second_clusters,
    shards,
    slowness,
    sqlite_files,
    upkeep,
)
from tests.lifecycle.procedures.registry import PROCEDURES

__all__ = ["PROCEDURES"]
