"""Counts what becomes of the recordings whose dry run a leader has kept."""

from aegis_replication.sqlite._keeping import KeepingConnection


def count_outcomes(patch, outcomes, prefix=""):
    """Let `outcomes` count the kept recordings that are "confirmed" by a batch, or "undone". `patch` is a `setattr`."""
    replay, settle = KeepingConnection.replay, KeepingConnection.settle

    def counting_replay(db, changes):
        before = db._confirmed
        replay(db, changes)
        outcomes.update([f"{prefix}confirmed"] * (db._confirmed - before))

    def counting_settle(db):
        outcomes.update(f"{prefix}undone" for _ in db._kept[db._confirmed :])
        settle(db)

    patch(KeepingConnection, "replay", counting_replay)
    patch(KeepingConnection, "settle", counting_settle)
    return outcomes
