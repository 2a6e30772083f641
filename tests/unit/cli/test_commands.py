"""Tests of the command line's parsing, help, errors and exit codes."""

import errno
import os
import re
import subprocess
import sys
from io import StringIO
from pathlib import Path
from typing import get_args

import pytest
from cyclopts import App, CoercionError
from rich.console import Console

from aegis_replication import __version__
from aegis_replication.cli import exit_codes
from aegis_replication.cli.help_text import HelpText
from aegis_replication.cli.main import _COMMANDS, TOO_MANY_FILES_TEXT, main, make_app
from aegis_replication.errors import (
    AegisError,
    ConfigError,
    CorruptRecord,
    DeadlineExceeded,
    DiskFailed,
    LimitExceeded,
    NotLeader,
    OutcomeUnknown,
    SessionExpired,
    Unavailable,
)
from tests.support import variants

runs_bench = pytest.mark.posix("`aegis bench` is refused on Windows")

COMMANDS_WITH_EXAMPLES = [
    ["version"],
    ["completion"],
    ["config", "show"],
    ["config", "check"],
    ["config", "init"],
    ["status"],
    *(["cert", command] for command in ("init", "node", "client")),
    ["kv", "put"],
    ["kv", "get"],
    ["kv", "del"],
    ["kv", "cas"],
    ["kv", "incr"],
    ["kv", "list"],
    ["import"],
    ["export"],
    ["restore"],
    ["node", "start"],
    ["node", "decommission"],
    ["shard", "move"],
    ["demo"],
    ["demo", "kill"],
    ["demo", "start"],
    ["bench", "kv"],
    ["simulate"],
    ["replay"],
    ["wal", "dump"],
    ["wal", "verify"],
    ["snapshot", "dump"],
    *([group] for group in ("bench", "cluster", "config", "kv", "node", "ring", "snapshot", "wal")),
]


@pytest.mark.long
@pytest.mark.parametrize("words", COMMANDS_WITH_EXAMPLES, ids=" ".join)
def test_help_of_each_command_ends_with_examples(aegis, words):
    ran = aegis(*words, "--help")

    assert ran.code == exit_codes.OK, ran.err
    usage, _, shown = ran.out.partition("Examples:")
    assert " ".join(("aegis", *words)) in usage
    assert " ".join(("aegis", *words)) in shown


def test_help_reflows_docstrings_to_the_terminal_width():
    app = App(help_format="plaintext", help_formatter=HelpText(), result_action="return_value")

    @app.default
    def main(*, faults="none"):
        """Do it.

        The first line of a paragraph,
        and its second.

        Parameters
        ----------
        faults
            The first line of a parameter,
            and its second.
        """

    written = StringIO()
    app(["--help"], console=Console(file=written, width=120))

    assert "\nThe first line of a paragraph, and its second.\n" in written.getvalue()
    assert "The first line of a parameter, and its second. [default: none]" in written.getvalue()


@pytest.mark.long
def test_help_lists_every_command(aegis):
    listed = aegis("--help").out

    assert [name for name in _COMMANDS if f" {name} " not in listed] == []


def test_no_arguments_prints_help(aegis):
    ran = aegis()

    assert (ran.code, ran.err) == (exit_codes.OK, "")
    assert "aegis kv put hello world" in ran.out


def test_version_prints_package_and_protocol_versions(aegis):
    for command in ("", "node", "node list", "kv del", "auth user add", "export"):
        assert aegis(*command.split(), "--version") == (exit_codes.OK, f"{__version__}\n", "")
    assert __version__ in aegis("version").out
    assert aegis("version", "-o", "json").json["protocol_highest"] == 2


def test_version_names_the_release_and_its_formats_on_one_line(aegis):
    (line,) = aegis("version").out.splitlines()

    assert line.startswith(f"aegis {__version__} (Python 3.")
    assert line.endswith(", entry format 17, directory format 4, protocol 2)")


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["nonsense"], "unknown command 'nonsense'"),
        (["stat"], "did you mean status?"),
        (["kv", "set"], "did you mean put?"),
        (["node", "rm"], "did you mean remove?"),
        (["get", "k"], "did you mean kv get?"),
        (["status", "--config", "n1.toml"], "with --endpoints"),
        (["status", "--json"], "--output json"),
        (["config", "check", "--config", "n1.toml"], "give FILE as an argument"),
        (["kv", "list", "--prefix", "a"], "give PREFIX as an argument"),
        (["kv", "del"], "either KEY or --prefix"),
        (["demo", "--port", "65530"], "give 1 to 65513"),
        (["kv", "nonsense"], "nonsense"),
        (["kv", "put", "key"], "give the value"),
        (["kv", "get"], "KEY"),
        (["kv", "get", "a", "b"], "'b': too many arguments"),
        (["kv", "list", "--limt", "5"], "did you mean --limit?"),
        (["kv", "put", "a", "--consitency", "all"], "unknown option --consitency; did you mean --consistency? put --"),
        (["kv", "put", "--consitency=all", "a"], "unknown option --consitency; did you mean --consistency?"),
        (["kv", "put", "a", "--unheard-of"], "unknown option --unheard-of: put -- before a key or value"),
        (["kv", "get", "--", "a", "--output", "json"], "--output comes after --"),
        (["kv", "get", "a", "--output", "yaml"], '"yaml"'),
        (["kv", "get", "a", "--outptu", "json"], "--output"),
        (["kv", "get", "a", "--timeout", "soon"], '"soon"'),
        (["kv", "get", "a", "--timeout", "0"], "--timeout 0"),
        (["kv", "get", "a", "--endpoints", ","], "names 0 nodes"),
        (["kv", "get", "a", "--endpoints", "etcd://x"], "etcd://"),
        (["kv", "get", "a", "--endpoints", "host:port"], "host:port"),
        (["kv", "put", "a", "b", "--file", "c"], "either as VALUE or with --file"),
        (["kv", "cas", "a", "b"], "no condition was given"),
        (["kv", "cas", "a", "b", "--absent", "--expect", "c"], "--absent can't be combined"),
        (["kv", "incr", "a", "--by", "much"], '"much"'),
        (["kv", "list", "--limit", "0"], "--limit 0"),
        (["import", os.devnull], "unknown file format"),
        (["import", "data.jsonl", "--from-line", "0"], "--from-line 0"),
        (["import", "data.jsonl", "--in-flight", "5000"], "--in-flight 5000"),
        (["demo", "--nodes", "4"], "--nodes 4"),
        (["demo", "--check", "--nodes", "1"], "--nodes 1"),
        (["demo", "--check", "--loop", "trio"], '"trio"'),
        pytest.param(["bench", "kv", "--shards", "0"], "give 1 to 256", marks=runs_bench),
        (["demo", "--check", "--add", "1"], "--shards 16"),
        (["demo", "--check", "--shards", "4", "--lose", "n2"], "--nodes 5"),
        (["demo", "--check", "--shards", "4", "--lose", "n9"], "n1 to n3"),
        (["shard", "lookup"], "no key was given"),
        (["shard", "policy", "--replace-after", "300"], "with its unit"),
        pytest.param(["bench", "kv", "--clients", "0"], "--clients 64", marks=runs_bench),
        pytest.param(["bench", "kv", "--value-bytes", "3"], "value_bytes = 3", marks=runs_bench),
        (["node", "start", "--name", "a b"], "'a b'"),
        (["node", "start", "--listen", "nowhere"], "node.listen"),
        (["node", "start", "--listen", "0.0.0.0:7480"], "--insecure"),
        (["node", "start", "--peers", "n1=127.0.0.1:1"], "cluster.node_id is required"),
        (["node", "start", "--config", "missing.toml"], "missing.toml"),
        (["completion", "tcsh"], '"tcsh"'),
        (["config", "check"], "no configuration file"),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, list) else "",
)
def test_usage_error_is_a_single_line(aegis, words, said):
    ran = aegis(*words)

    assert ran.code == exit_codes.USAGE
    assert said in ran.err
    assert ran.err.startswith("aegis: ")
    assert ran.err.count("\n") == 1
    assert ran.out == ""


@variants.quick("wal dump PATH")
@pytest.mark.parametrize(
    "words",
    [
        ["import", "PATH"],
        ["config", "check", "PATH"],
        ["wal", "dump", "PATH"],
        ["snapshot", "inspect", "PATH"],
        ["node", "start", "--config", "PATH"],
    ],
    ids=" ".join,
)
def test_control_characters_in_a_path_are_escaped_in_errors(aegis, tmp_path, words):
    path = str(tmp_path / "a\nb\x1b[2J.toml")

    ran = aegis(*(path if word == "PATH" else word for word in words))

    assert ran.code != exit_codes.OK
    assert ran.err.count("\n") == 1, ran.err
    assert r"a\nb\x1b[2J.toml" in ran.err


@pytest.mark.posix("a file name can't hold a newline")
def test_newline_in_a_path_is_shell_escaped_in_reports(aegis, tmp_path):
    ran = aegis("config", "init", str(tmp_path / "a\nb.toml"))

    assert ran.code == exit_codes.OK
    assert ran.err.count("\n") == 1
    assert r"a\x0ab.toml'" in ran.err


def test_usage_error_points_to_the_commands_help(aegis):
    assert "(see `aegis kv put --help`)" in aegis("kv", "put").err


def test_debug_flag_prints_a_traceback(aegis):
    plain, debugged = aegis("config", "check"), aegis("--debug", "config", "check")

    assert "Traceback" not in plain.err
    assert "Traceback" in debugged.err
    assert debugged.code == plain.code


def test_arguments_after_double_dash_are_not_options(aegis):
    assert aegis("kv", "get", "--endpoints", "bad:port", "--", "--debug").err.count("\n") == 1


@variants.quick("NotLeader-")
@pytest.mark.parametrize(
    ("error", "code"),
    [
        (AegisError("x"), exit_codes.ERROR),
        (OSError("x"), exit_codes.ERROR),
        (CorruptRecord("f", 1, "a", "b"), exit_codes.ERROR),
        (DiskFailed("x"), exit_codes.ERROR),
        (ConfigError("x"), exit_codes.USAGE),
        (LimitExceeded("a key", 2, 1), exit_codes.USAGE),
        (NotLeader(1), exit_codes.UNAVAILABLE),
        (Unavailable("x"), exit_codes.UNAVAILABLE),
        (DeadlineExceeded("x"), exit_codes.UNAVAILABLE),
        (OutcomeUnknown("put", "silence"), exit_codes.OUTCOME_UNKNOWN),
        (SessionExpired("x"), exit_codes.OUTCOME_UNKNOWN),
        (AssertionError("x"), exit_codes.ERROR),
    ],
    ids=lambda value: type(value).__name__ if isinstance(value, Exception) else "",
)
def test_each_kind_of_error_has_its_exit_code(error, code):
    assert exit_codes.exit_code_of(error) == code


@pytest.mark.parametrize(
    ("error", "code", "said"),
    [
        (KeyboardInterrupt(), 130, "interrupted"),
        (BrokenPipeError(), 141, ""),
        (ExceptionGroup("x", [ExceptionGroup("y", [Unavailable("nobody leads")])]), 3, "aegis: nobody leads"),
        (OSError(errno.EMFILE, "Too many open files", "some.py"), 1, f"aegis: {TOO_MANY_FILES_TEXT}"),
        (
            AssertionError("3 > 2"),
            1,
            "aegis: internal error (AssertionError: 3 > 2); run with --debug for a traceback, and report it as a bug",
        ),
        (
            FileNotFoundError(2, "No such file", "a.jsonl"),
            1,
            "aegis: a.jsonl: No such file: check the path and its permissions",
        ),
    ],
    ids=lambda value: type(value).__name__ if isinstance(value, BaseException) else "",
)
def test_exception_becomes_one_error_line_and_an_exit_code(monkeypatch, capsys, error, code, said):
    def app(_words):
        raise error

    monkeypatch.setattr("aegis_replication.cli.main.make_app", lambda: app)
    monkeypatch.setattr("aegis_replication.cli.main.os.dup2", lambda *_: None)

    assert main(["kv", "list"]) == code
    assert capsys.readouterr().err.strip() == said


def test_missing_cli_extra_prints_an_install_hint(tmp_path):
    (tmp_path / "cyclopts.py").write_text("raise ModuleNotFoundError('no', name='cyclopts')\n")

    ran = subprocess.run(
        [sys.executable, "-m", "aegis_replication.cli.main", "kv", "get", "a"],
        env={"PYTHONPATH": str(tmp_path)},
        capture_output=True,
        text=True,
        check=False,
    )

    assert ran.returncode == exit_codes.USAGE
    assert ran.stderr == (
        "aegis: the command line needs cyclopts: install it with  python -m pip install 'aegis-replication[cli]'\n"
    )


def test_help_imports_no_command_module():
    program = (
        "import sys; from aegis_replication.cli.main import main; main(['--help']); "
        "print(sorted(name for name in sys.modules if name.startswith('aegis_replication.')))"
    )

    ran = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True)

    loaded = ran.stdout.splitlines()[-1].decode()
    assert "aegis_replication.cli.main" in loaded
    for heavy in ("_server.node", "_client", "storage", "simulation", "cli.kv"):
        assert f"aegis_replication.{heavy}" not in loaded


def test_nodes_and_clients_do_not_import_numpy():
    program = "import sys, aegis_replication.cli.node, aegis_replication.cli.kv; sys.exit('numpy' in sys.modules)"

    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == 0


@pytest.mark.long
def test_completion_scripts_are_accepted_by_their_shell(aegis, tmp_path: Path):
    script = tmp_path / "aegis.bash"
    script.write_text(aegis("completion", "bash").out)

    assert "aegis" in script.read_text()
    assert subprocess.run(["bash", "-n", str(script)], check=False).returncode == 0


def test_command_line_page_lists_every_exit_code():
    page = (Path(__file__).parents[3] / "docs" / "reference" / "commands.md").read_text()

    codes = set(map(int, re.findall(r"^\| (\d+) \|", page, re.MULTILINE)))
    assert codes == {value for name, value in vars(exit_codes).items() if name.isupper() and isinstance(value, int)}


@pytest.mark.long
def test_every_integer_option_rejects_a_fraction():
    app, asked = make_app(), set()

    for words, option in whole_numbers(app):
        given = [option, "1.5"] if option.startswith("-") else ["1.5"]
        with pytest.raises(CoercionError, match=r"1\.5 is not a whole number"):
            app.parse_args([*words, *given])  # only reads the words: nothing is run
        asked.add((*words, option))

    assert {("kv", "incr", "--by"), ("bench", "kv", "--clients"), ("node", "start", "--priority")} <= asked


def whole_numbers(app, words=()):
    """Yield each integer option, with the words of its command."""
    if app.default_command is not None:
        for argument in app.assemble_argument_collection():
            if argument.hint is int or int in get_args(argument.hint):
                yield words, argument.name
    for name in app:
        if not name.startswith("-"):
            yield from whole_numbers(app[name], (*words, name))
