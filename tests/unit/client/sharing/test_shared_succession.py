"""Tests of the choice of a shared directory's node, of the launch record's seal, and of the comparison of sources."""

import os
import shutil
import sys
import time
import zipfile
from importlib import import_module
from itertools import permutations, product
from pathlib import Path

import pytest

from aegis_replication._base.shared_files import SharedFiles
from aegis_replication._client.sharing import succession
from aegis_replication._client.sharing.record import read_record, write_record
from aegis_replication._client.sharing.sources import ImportedSources, are_own, are_unchanged
from aegis_replication._client.sharing.succession import Description, orders_for, will_do
from aegis_replication._client.sharing.wishes import ClassPlace, Code, Wishes, first_opened_ns

UNCHANGED, CHANGED = {"shop.py": "same"}, {"shop.py": "other"}


def process(opened, *classes, release="/v1", **settings):
    places = {name: ClassPlace(f"shop:{name}", release) for name in classes}
    return Wishes(settings, {}, Code(sys.executable, (release,), release, places, opened), opened)


def node(wishes, sources=UNCHANGED):
    return Description(wishes, sources)


def releases(own, running=None, record=None):
    """Return the releases whose code a process tries in turn."""
    return [order.wishes.code.package for order in orders_for("/data", own, running, record)]


@pytest.fixture(autouse=True)
def _named_sources(monkeypatch):
    monkeypatch.setattr(succession, "are_unchanged", UNCHANGED.__eq__)
    monkeypatch.setattr(succession, "are_own", UNCHANGED.__eq__)


OLD, NEW, COMMAND = process(1, "Till"), process(2, "Till", release="/v2"), process(0, release="/cli")


def test_later_worker_of_the_same_release_keeps_the_node():
    assert will_do(process(2, "Till", value_bytes=1), node(process(1, "Till", value_bytes=1)))


def test_only_a_later_process_replaces_other_code():
    assert not will_do(NEW, node(OLD))
    assert not will_do(process(2, "Till"), node(OLD, CHANGED))
    assert will_do(OLD, node(NEW, CHANGED))


def test_process_without_classes_keeps_the_code_of_a_node_with_classes():
    assert will_do(process(2, release="/script"), node(OLD, CHANGED))
    assert releases(process(2, release="/script", value_bytes=1), node(OLD), node(OLD)) == ["/v1", "/script"]


@pytest.mark.parametrize("starter", [OLD, COMMAND], ids=["old worker", "command"])
def test_earlier_starter_tries_the_recorded_code_before_its_own(starter):
    first, second = orders_for("/data", starter, None, node(NEW))

    assert (first.wishes.code, first.required) == (NEW.code, ("Till",))
    assert second.wishes.code == starter.code


def test_record_of_changed_files_is_ignored():
    assert releases(OLD, record=node(NEW, CHANGED)) == ["/v1"]


def test_later_starter_drops_the_recorded_classes():
    [order] = orders_for("/data", process(3, "Cart", release="/v3"), None, node(NEW))

    assert (order.wishes.code, order.required) == (process(3, "Cart", release="/v3").code, ("Cart",))


def test_command_starts_a_changed_state_machine_with_the_lowest_rank():
    [order] = orders_for("/data", COMMAND, None, node(process(2, ""), CHANGED))

    assert (order.required, order.wishes.code.opened_ns) == (("",), 0)


def test_later_release_without_classes_supersedes_the_record():
    assert releases(process(3, release="/v3"), record=node(NEW)) == ["/v3"]
    assert releases(process(3, release="/v2"), record=node(NEW)) == ["/v2", "/v2"]


@pytest.mark.parametrize(("opened", "settings"), [(1, {"value_bytes": 1}), (3, {})])
def test_only_a_later_starter_resets_an_omitted_setting(opened, settings):
    [order, *_] = orders_for("/data", process(opened), None, node(process(2, value_bytes=1)))

    assert order.wishes.settings == settings


@pytest.mark.parametrize(("running", "required"), [(None, ("Till",)), (node(NEW), ("Till", "Cart"))])
def test_older_process_adds_its_class_to_the_later_code(running, required):
    [order, *_] = orders_for("/data", process(1, "Till", "Cart"), running, node(NEW))

    assert (order.wishes.code.package, order.required) == ("/v2", required)
    assert order.wishes.code.classes.keys() == {"Till", "Cart"}


def test_older_process_never_displaces_later_code_that_it_cannot_start():
    assert releases(process(1, "Till", "Cart"), node(NEW)) == []


def test_older_process_that_finds_a_later_node_without_classes_starts_the_recorded_code():
    assert releases(OLD, node(process(3)), node(NEW)) == ["/v2", "/v1"]


def test_takeover_seeks_the_recorded_classes_on_its_own_path():
    running = node(process(1, "Till", "Cart"))

    [order] = orders_for("/data", NEW, running, running)

    assert (order.wishes.code.classes["Cart"], order.is_takeover) == (ClassPlace("shop:Cart", ""), True)


def test_command_takes_no_settings_from_a_record_whose_files_are_gone():
    [order] = orders_for("/data", COMMAND, None, node(process(2, "Till", store="memory"), CHANGED))

    assert order.wishes.settings == {}


def test_no_path_is_taken_from_an_answer():
    [order] = orders_for("/data", process(3, "Cart", release="/v3"), node(NEW), None)

    assert order.wishes.code == process(3, "Cart", release="/v3").code


@pytest.mark.long
@pytest.mark.parametrize("has_record", [True, False])
def test_processes_never_take_turns(has_record):
    """Whatever two releases differ in, and whoever starts the node, one replacement by each is the most."""
    kinds = [*product([(), ("Till",), ("Cart",), ("Till", "Cart")], ["/v1", "/v2"], [{}, {"a": 1}, {"a": 2}])]
    for pair in product(kinds, repeat=2):
        processes = [process(at, *classes, release=path, **given) for at, (classes, path, given) in enumerate(pair, 1)]
        for starter, other in () if processes[0].conflict_with(processes[1]) else permutations(processes):
            running, replacers = node(starter), []
            for each in (other, starter) * 2:
                orders = orders_for("/data", each, running, running if has_record else None)
                if orders and not will_do(each, running):
                    running = node(orders[0].wishes)
                    replacers.append(each)

            assert len(replacers) <= 2, pair
            assert not any(each.code.outranks(running.wishes.code) and not will_do(each, running) for each in processes)


# --- the launch record ---

RECORD = {"wishes": {"opened_ns": 2**62}}


@pytest.fixture
def files(tmp_path):
    """Return the files of a directory that has RECORD."""
    found = SharedFiles(str(tmp_path / "data"))
    found.make_folder()
    Path(found.start_lock).touch()
    write_record(found, sys.executable, RECORD)
    return found


def test_record_is_read_by_its_writer(files):
    assert read_record(files, sys.executable) == RECORD


def test_copy_of_a_record_is_void(files, tmp_path):
    shutil.copytree(files.root, tmp_path / "copy")

    assert read_record(SharedFiles(str(tmp_path / "copy")), sys.executable) is None


def test_record_is_void_for_another_installation_of_python(files):
    assert read_record(files, __file__) is None


def test_record_is_void_for_another_user(files, monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: os.stat(files.record).st_uid + 1)

    assert read_record(files, sys.executable) is None


@pytest.mark.parametrize(
    "change",
    [
        lambda path: path.write_bytes(path.read_bytes().replace(b"opened", b"closed")),
        lambda path: path.write_bytes(b""),
        lambda path: path.chmod(0o666),
        lambda path: path.symlink_to(path.rename(path.with_name("moved"))),
        lambda path: (path.unlink(), os.mkfifo(path, 0o600)),
    ],
    ids=["edited", "empty", "writable for others", "link", "pipe"],
)
def test_changed_record_is_void(files, change):
    change(Path(files.record))

    assert read_record(files, sys.executable) is None


def test_process_counts_as_later_than_the_record_after_the_clock_was_set_back(files):
    assert first_opened_ns(files.root) > RECORD["wishes"]["opened_ns"]


# --- sources ---


@pytest.fixture
def import_from(monkeypatch):
    """Return a function that imports the module `sources_shop` from a folder or an archive."""
    yield lambda path: (monkeypatch.syspath_prepend(path), import_module("sources_shop"))
    del sys.modules["sources_shop"]


def sources_below(folder, began_ns=2**63, *, is_deployed=True):
    found = ImportedSources(began_ns, [str(folder)] if is_deployed else []).current()
    return {name: each for name, each in found.items() if str(folder) in each[0]}


@pytest.mark.long
def test_sources_change_only_with_the_content_of_a_file(tmp_path, import_from):
    (module := tmp_path / "sources_shop.py").write_text("PRICE = 1")
    import_from(tmp_path)
    sources, before = sources_below(tmp_path), module.stat()

    os.link(module, tmp_path / "link")
    assert are_unchanged(sources)
    (other := tmp_path / "other").write_text("PRICE = 2")
    os.utime(other, ns=(before.st_atime_ns, before.st_mtime_ns))
    other.replace(module)
    assert not are_unchanged(sources)


@pytest.mark.long
def test_sources_are_not_those_of_a_process_that_imports_a_module_from_another_folder(tmp_path, import_from):
    (tmp_path / "sources_shop.py").write_text("PRICE = 1")
    import_from(tmp_path)
    sources = sources_below(tmp_path)
    assert are_own(sources)

    sys.modules["sources_shop"].__file__ = str(tmp_path / "other" / "sources_shop.py")

    assert (are_unchanged(sources), are_own(sources)) == (True, False)


@pytest.mark.long
def test_sources_include_the_archive_of_a_zipped_module(tmp_path, import_from):
    with zipfile.ZipFile(tmp_path / "shop.pyz", "w") as archive:
        archive.writestr("sources_shop.py", "PRICE = 1")
    import_from(tmp_path / "shop.pyz")

    assert sources_below(tmp_path)["sources_shop"][0] == str(tmp_path / "shop.pyz")


@pytest.mark.long
def test_file_that_was_written_during_the_start_matches_nothing_unless_it_is_generated(
    tmp_path, import_from, monkeypatch
):
    (module := tmp_path / "sources_shop.py").write_text("PRICE = 1")
    import_from(tmp_path)
    monkeypatch.setattr(time, "time_ns", lambda: 2**63)

    assert sources_below(tmp_path, module.stat().st_ctime_ns) == {"sources_shop": (str(module), "", "")}
    assert sources_below(tmp_path, module.stat().st_ctime_ns, is_deployed=False) == {}
