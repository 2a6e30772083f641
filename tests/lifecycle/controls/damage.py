"""The controls for damaged files and full disks."""

from aegis_replication._core.replica.healing import Healing
from aegis_replication._server.observability import diagnosis
from aegis_replication.sqlite._health import SQLiteHealth
from aegis_replication.state_machine._file_health import FileHealth
from tests.lifecycle.controls.control import Control, off
from tests.lifecycle.plan import ENGINES
from tests.lifecycle.procedures.sqlite_files import HEALS, MAJORITY_ALARM, NO_SPREAD, RESUMES

_PLAN = {"founders": 3, "state_machine": ENGINES[2]}
_DAMAGE = " ".join(4 * ["damage_files"])

CONTROLS = {
    "damaged_files_are_not_replaced": Control(
        [off(Healing, "give_up_flawed_files", False)], HEALS, "keys", _DAMAGE, **_PLAN
    ),
    "copies_are_not_checked": Control(
        [off(FileHealth, "note_edit"), off(SQLiteHealth, "require_intact")], NO_SPREAD, "keys", _DAMAGE, **_PLAN
    ),
    "replaced_majority_raises_no_alarm": Control(
        [off(diagnosis, "_replaced_majorities", ())], MAJORITY_ALARM, "keys", _DAMAGE, **_PLAN
    ),
    "full_disk_halts_for_good": Control(
        [off(Healing, "resume_after_lack_of_room")], RESUMES, "keys", "fill_disks", **_PLAN
    ),
}
