"""A setting can name a machine by its file."""

import sys

from aegis_replication.config.classes import import_state_machine


def test_file_of_a_machine_can_import_a_module_beside_it(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", [*sys.path])
    (tmp_path / "beside_machine.py").write_text("def make(replica): pass")
    (tmp_path / "machine.py").write_text("from beside_machine import make")

    found = import_state_machine(f"{tmp_path / 'machine.py'}:make")

    assert found.factory is sys.modules.pop("beside_machine").make
