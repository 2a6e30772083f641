"""The stored directories and backups of a storage engine complete their splits."""

import pytest

import aegis_replication as aegis
from tests.golden.make_engine_splits import STEPS
from tests.golden.test_golden_engines import extracted
from tests.support import variants
from tests.support.split_steps import ENGINES, QUICK, assert_whole
from tests.support.stored_shards import _quick_disks, at_rest  # noqa: F401

pytestmark = pytest.mark.parametrize("entry_format", [13, 14])


@variants.quick("recovered-plain-13", "pruning-transactional-13", "pruning-transactional-14")
@pytest.mark.parametrize("kind", ENGINES)
@pytest.mark.parametrize("step", [*STEPS, "recovered"])
async def test_stored_directory_completes_its_split(step, kind, entry_format, tmp_path):
    path = extracted(tmp_path, f"{kind}-{step}/n1", f"engine-splits-{entry_format}.tar.xz")
    async with aegis.open(path, state_machine=ENGINES[kind], **QUICK) as db:
        await assert_whole(db, 2)


@variants.quick("frozen-transactional-13", "pruning-plain-14")
@pytest.mark.parametrize("kind", ENGINES)
@pytest.mark.parametrize("step", [*STEPS, "unsharded"])
async def test_stored_backup_completes_its_split(step, kind, entry_format, tmp_path):
    backup = extracted(tmp_path, f"{kind}-{step}.backup", f"engine-splits-{entry_format}.tar.xz")
    await aegis.restore(backup, tmp_path / "new", cluster="new", shards=2 if step == "unsharded" else None)
    async with aegis.open(tmp_path / "new", state_machine=ENGINES[kind], **QUICK) as db:
        await at_rest(db)
        await assert_whole(db, 2)
