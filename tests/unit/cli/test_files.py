"""The files that commands read and write: links, pipes, modes, names and sizes."""

import os
import sys
from pathlib import Path

import pytest

from aegis_replication._tools.verify.history import History
from aegis_replication.cli import exit_codes
from aegis_replication.storage.output_file import atomic_output
from tests.support import variants
from tests.support.free_ports import NOBODY

WRITERS = ["export", "backup", "crdt export"]


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    before = os.umask(0)
    yield
    os.umask(before)


@variants.quick("backup", "crdt export")
@pytest.mark.parametrize("command", WRITERS)
@pytest.mark.posix("creating a symbolic link needs a privilege")
def test_output_follows_a_symlink_and_is_owner_only(aegis, served, command):
    served.put("k", "v")
    target = Path("volume/file")
    target.parent.mkdir()
    target.touch()
    Path("latest").symlink_to(target)

    ran = aegis(*command.split(), "latest", "--force")

    assert ran.code == exit_codes.OK, ran.err
    assert Path("latest").is_symlink()
    assert target.read_bytes()
    assert target.stat().st_mode & 0o777 == 0o600
    assert os.listdir("volume") == ["file"]


@variants.quick("simulate --record")
@pytest.mark.parametrize("command", ["crdt export", "verify --history", "simulate --record"])
def test_dash_is_refused_where_the_output_must_be_a_file(aegis, served, command):
    ran = aegis(*(f"{command}=-" if "--" in command else f"{command} -- -").split())

    assert ran.code != exit_codes.OK
    assert "can't go to standard output" in ran.err
    assert (ran.out, os.listdir()) == ("", [])


@pytest.mark.long
@pytest.mark.parametrize("command", ["export", "config init"])
def test_dash_means_stdout_for_commands_that_default_to_it(aegis, served, command):
    served.put("k", "v")

    ran = aegis(*command.split(), "--", "-")

    assert (ran.code, os.listdir()) == (exit_codes.OK, [])
    assert ran.out == aegis(*command.split()).out != ""


@pytest.mark.long
@pytest.mark.parametrize("command", ["export", "crdt export", "config init"])
def test_bare_dash_never_names_a_file(aegis, served, command):
    """Whether the parser takes a bare dash for an option depends on the version of cyclopts."""
    served.put("k", "v")

    ran = aegis(*command.split(), "-")

    assert os.listdir() == []
    assert bool(ran.out) == (ran.code == exit_codes.OK)


@pytest.mark.posix("creating a symbolic link needs a privilege")
def test_history_is_saved_through_a_dangling_symlink():
    Path("latest").symlink_to("file")

    History().save(Path("latest"))

    assert Path("file").stat().st_mode & 0o777 == 0o600


@variants.quick("backup", "snapshot dump")
@pytest.mark.parametrize(
    "command",
    [
        *(f"{each} --force --endpoints {NOBODY}" for each in WRITERS),
        "verify --history",
        "snapshot dump",
    ],
    ids=lambda command: command.partition(" --")[0],
)
@pytest.mark.posix("needs a FIFO")
def test_fifo_is_refused_where_a_regular_file_is_needed(aegis, command):
    os.mkfifo("fifo")

    ran = aegis(*command.split(), "fifo")

    assert ran.code != exit_codes.OK
    assert "fifo is a pipe" in ran.err
    assert Path("fifo").is_fifo()


@pytest.mark.posix("needs /dev/fd")
def test_export_rejects_a_dev_fd_path(aegis):
    with Path("log").open("ab") as log:
        ran = aegis("export", f"/dev/fd/{log.fileno()}", "--force", "--endpoints", NOBODY)

    assert "give a regular file" in ran.err


@pytest.fixture(params=["unnamed", "named"])
def each_kind_of_draft(request, monkeypatch):
    if request.param == "named":
        monkeypatch.delattr(os, "O_TMPFILE", raising=False)


@pytest.mark.usefixtures("each_kind_of_draft")
def test_output_creates_and_replaces_a_file():
    for data in (b"first", b"second"):
        with atomic_output("file") as sink:
            sink.write(data)

        assert [(path.name, path.read_bytes()) for path in Path().iterdir()] == [("file", data)]


@pytest.mark.skipif(not hasattr(os, "O_TMPFILE"), reason="only Linux can name a file later")
def test_unfinished_output_has_no_name():
    with atomic_output("file"):
        assert os.listdir() == []


@pytest.mark.usefixtures("each_kind_of_draft")
def test_failed_write_leaves_only_the_old_file():
    Path("file").write_text("old")

    with pytest.raises(KeyboardInterrupt), atomic_output("file"):
        raise KeyboardInterrupt

    assert [path.read_text() for path in Path().iterdir()] == ["old"]


@variants.quick("x.jsonl.gz-| gzip >")
@pytest.mark.parametrize(("name", "said"), [("x.TSV", "not TSV"), ("x.jsonl.gz", "| gzip >"), ("x.xlsx", "not XLSX")])
def test_export_rejects_the_file_extension_of_another_format(aegis, name, said):
    ran = aegis("export", name, "--endpoints", NOBODY)

    assert (ran.code, os.listdir()) == (exit_codes.USAGE, [])
    assert said in ran.err


@pytest.mark.long
@pytest.mark.parametrize("served", [None, 2], indirect=True)
def test_backup_reports_its_size_and_warns_of_a_misleading_extension(aegis, served):
    for _ in range(5):
        served.put("k", "v" * 10_000)

    ran = aegis("backup", "b.gz", "-o", "json")

    size = Path("b.gz").stat().st_size
    assert ran.json["size_bytes"] == size
    assert f"bytes: {size:,} in" in ran.err
    assert "not a .gz file" in ran.err


@variants.quick("kv cas k --absent")
@pytest.mark.parametrize("command", ["kv put k", "kv cas k --absent"])
def test_reading_a_value_stops_at_the_limit(aegis, monkeypatch, command):
    with Path("huge").open("w+") as huge:
        huge.truncate(64 << 20)
        monkeypatch.setattr(sys, "stdin", huge)

        runs = [aegis(*command.split(), "--file", name, "--endpoints", NOBODY) for name in ("huge", "-")]

        assert [(ran.code, "limit" in ran.err) for ran in runs] == [(exit_codes.USAGE, True)] * 2
        assert huge.buffer.raw.tell() == (8 << 20) + 1


def test_huge_configuration_is_refused(aegis):
    Path("huge").write_text(("#" * 9999 + "\n") * 500)

    assert "over the limit" in aegis("config", "check", "huge").err


@pytest.mark.long
def test_closed_stdin_gives_a_clear_error(aegis, monkeypatch):
    monkeypatch.setattr(sys, "stdin", None)

    assert "standard input is closed" in aegis("import", "-", "--as", "csv", "--endpoints", NOBODY).err
