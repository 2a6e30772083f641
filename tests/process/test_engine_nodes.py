"""`aegis node start --state-machine` runs the class of a storage engine."""

import pytest

from aegis_replication import sync
from tests.support import storage_engines
from tests.support.storage_engines import Add, Count
from tests.support.waiting import HUNG_SECONDS, group_of, start_all, until

pytestmark = pytest.mark.usefixtures("small_segments")

PLACES = {"module": storage_engines.__name__, "file": storage_engines.__file__}


@pytest.mark.parametrize(
    ("place", "engine"), [pytest.param("module", "Tally", marks=pytest.mark.long), ("file", "SqliteTally")]
)
def test_engine_outlasts_a_kill_and_reaches_a_new_node_over_tls(cluster_of, place, engine):
    cluster = cluster_of(options=("--state-machine", f"{PLACES[place]}:{engine}"), count=1, tls=True)
    start_all(cluster)
    with sync.connect(cluster.url, timeout=HUNG_SECONDS, tls=cluster.tls) as db:
        assert [db.call(Add()) for _ in range(3)] == [1, 2, 3]
        cluster.kill_all()
        start_all(cluster)
        cluster.add("n2").start()
        until("n2 votes", lambda: group_of(cluster, "n2")["membership"] == "voter")
        db.transfer_leader("n2")

        assert (db.call(Add()), db.query(Count())) == (4, 4)
