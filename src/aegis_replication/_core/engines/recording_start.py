"""Decides whether a leader logs recordings. Only SQLiteEngine of 0.10.0, in entry format 15, needs commands instead."""

from typing import cast

from aegis_replication._classes.member_programs import is_recorded_program
from aegis_replication._core.engines.recordings import RecordedParticipant
from aegis_replication._core.replica.replica import Replica
from aegis_replication.log.frames import FORMAT_CHECKED_RECORDINGS


def logs_recordings(replica: Replica) -> bool:
    """Return whether the leader of a RecordedParticipant logs recordings now.

    In format 15 it logs commands if its group has done so before, or if a connected node may need them. So a new
    cluster records from its first command, even while an absent member delays the switch.
    """
    own, raft = cast(RecordedParticipant, replica.commands.parts.own), replica.raft
    if raft.configuration.format >= FORMAT_CHECKED_RECORDINGS or own._is_recorded:
        return True
    held = [each for each in raft.peer_infos.values() if each.format_highest < FORMAT_CHECKED_RECORDINGS]
    return not own.has_logged_commands and all(is_recorded_program(each.commands) for each in held)
