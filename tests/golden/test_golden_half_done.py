"""A split, merge or transaction that an old entry format has left half done is finished, and loses nothing."""

import pytest

import aegis_replication as aegis
from aegis_replication.cluster import Cluster
from tests.golden.archives import as_json, read_answers, unpack
from tests.golden.make_half_done import CASES, FORMAT_WITH_INSTANCES, HALLS, KEYS, read_keys
from tests.golden.make_nodes import Seats
from tests.support import variants

pytestmark = pytest.mark.usefixtures("small_segments")


@variants.quick("merge-staged-8")
@pytest.mark.parametrize(("kind", "step", "format"), CASES)
async def test_half_done_procedure_of_an_old_format_is_finished(kind, step, format, tmp_path):
    path = unpack("half-done-0.10.0", f"{kind}-{step}-{format}", tmp_path)

    async with aegis.LocalCluster(3, directory=path, machines=[Seats], timeout=60) as cluster:
        await Cluster(db := cluster.client(timeout=60)).wait_at_rest()
        found = await read_keys(db)
        for key in KEYS:  # no lock is left
            await db.put(key, "later")

        assert len(await db.shard_map()) == (1 if kind == "merge" else 2)
        if step == "committed":
            assert [value for value, _ in found.values()] == ["new"] * len(KEYS)
        else:
            assert as_json(found) == read_answers(path)
        if format >= FORMAT_WITH_INSTANCES:
            assert [await db.instance(Seats, hall).book("bob") for hall in HALLS] == [[2, 2]] * len(HALLS)
