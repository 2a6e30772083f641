"""The stored note `engine-boot` keeps its meaning and its text."""

import shutil
from pathlib import Path

import pytest

from tests.golden.make_boot_note import BOOT, INDEX, open_files

GOLDEN = Path(__file__).with_name("engine-boot-1")


@pytest.mark.parametrize(("boot", "doubtful_index"), [(BOOT, INDEX), ("a later boot", 2018)])
def test_stored_note_counts_only_under_its_own_boot(boot, doubtful_index, tmp_path):
    shutil.copy(GOLDEN, tmp_path / "engine-boot")

    assert open_files(tmp_path, boot, 2018) == doubtful_index


def test_new_note_has_the_stored_text(tmp_path):
    open_files(tmp_path, BOOT, INDEX)

    assert (tmp_path / "engine-boot").read_text() == GOLDEN.read_text()
