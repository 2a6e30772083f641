"""Check that no code in src/ executes bytes as code, or lets Python's salted hash leave the process."""

import ast
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

SOURCE = Path(__file__).parents[2] / "src"
FILES = sorted(SOURCE.rglob("*.py"))

BANNED_MODULES = {
    "pickle": "loading it runs code",
    "cPickle": "loading it runs code",
    "dill": "loading it runs code",
    "cloudpickle": "loading it runs code",
    "marshal": "its format changes with Python's version",
    "shelve": "it is pickle in a file",
}
BANNED_CALLS = {
    "eval": "it runs text as code",
    "exec": "it runs text as code",
    "compile": "it turns text into code",
    "__import__": "import at the top of the file",
}
BANNED_METHODS = {
    ("os", "system"): "use subprocess with a list of arguments",
    ("os", "popen"): "use subprocess with a list of arguments",
}
# Only a file with one of these words is parsed.
SUSPECT_WORDS = {*BANNED_MODULES, *BANNED_CALLS, *(name for _, name in BANNED_METHODS), "hash", "shell"}

FRAME_READERS = re.compile(
    r"\b(_current_frames|(walk|extract)_(stack|tb)|StackSummary|get(argvalues|innerframes|outerframes|frameinfo)"
    r"|inspect\.trace|get_stack|(tb|cr|gi|ag)_frame|tb_next|f_(back|code|globals|locals))\b"
)
FILES_THAT_READ_FRAMES = {
    "_base/handler_errors.py": "Python leaves no other trace of a signal handler's exception",
    "_base/tracebacks.py": "frees memory",
    "_server/engines/slow_tasks.py": "reports",
    "_server/node/blocking_methods.py": "reports",
    "_server/shared_process.py": "reports",
    "contrib/django/_settings.py": "Django leaves no other trace that its command line has begun the setup",
    "state_machine/own.py": "reports",
}


def test_only_the_listed_files_read_stack_frames() -> None:
    """Frames change with Python's version and with a library's internals. Decide by a rule that a user can predict."""
    readers = [path for path in FILES if FRAME_READERS.search(path.read_text(encoding="utf-8"))]

    assert {path.relative_to(SOURCE / "aegis_replication").as_posix() for path in readers} == {*FILES_THAT_READ_FRAMES}


def test_source_has_no_banned_call() -> None:
    found = [
        f"{path.relative_to(SOURCE)}:{line}: {reason}"
        for path in FILES
        for line, reason in banned(path.read_text(encoding="utf-8"))
    ]

    assert len(FILES) > 100
    assert not found, "\n".join(found)


def test_library_runs_blocking_work_only_through_its_own_thread_pool() -> None:
    """The executors of the standard library refuse work once the main thread has returned."""
    executors = re.compile(r"\b(to_thread|ThreadPoolExecutor|run_in_executor\(|loop\.get(addr|name)info)")
    # These own their main thread, except `contrib`, which uses only the public API, like the application around it.
    programs = {"_tools", "cli", "simulation", "contrib"}

    library = [path for path in FILES if programs.isdisjoint(path.relative_to(SOURCE).parts)]

    assert [path.name for path in library if executors.search(path.read_text(encoding="utf-8"))] == ["thread_pool.py"]


@pytest.mark.parametrize(
    "source",
    [
        "import pickle",
        "from pickle import loads",
        "import marshal as m",
        "from shelve import open",
        "eval('1')",
        "exec('1')",
        "compile('1', 'f', 'exec')",
        "slot = hash(key) % 16",
        "sorted(keys, key=hash)",
        "class A:\n    def __eq__(self, other):\n        return hash(self) == hash(other)",
        "import os\nos.system('ls')",
        "import subprocess\nsubprocess.run('ls', shell=True)",
    ],
)
def test_checker_detects_each_banned_call(source: str) -> None:
    assert len(list(banned(source))) >= 1


@pytest.mark.parametrize(
    "source",
    [
        "class A:\n    def __hash__(self):\n        return hash(self.key)",
        "self.hash(key)",
        "re.compile('a+')",
        "await asyncio.create_subprocess_exec('ls')",
        "from aegis_replication.hash import HashRing",
    ],
)
def test_checker_allows_similar_harmless_calls(source: str) -> None:
    assert list(banned(source)) == []


def test_linter_rejects_frames_bytecode_and_reference_counts_in_the_source() -> None:
    names = ["dis", "opcode", "sys._getframe", "sys.getrefcount", "inspect.currentframe", "inspect.stack"]
    source = "import dis, inspect, opcode, sys\n" + "".join(f"{name}()\n" for name in names if "." in name)
    ruff = Path(sys.executable).with_name("ruff")
    command = [str(ruff), "check", "--output-format=concise", "--stdin-filename", str(SOURCE / "example.py"), "-"]

    report = subprocess.run(command, input=source, capture_output=True, text=True, check=False).stdout

    assert set(re.findall(r"`(\S+)` is banned", report)) == set(names)


def banned(source: str) -> Iterator[tuple[int, str]]:
    """Yield the line and reason of each banned import, call or use of the builtin `hash`."""
    if SUSPECT_WORDS.isdisjoint(re.findall(r"\w+", source)):
        return
    waiting: list[tuple[ast.AST, bool]] = [(ast.parse(source), False)]
    while waiting:
        node, inside_hash_method = waiting.pop()
        if isinstance(node, ast.FunctionDef):
            inside_hash_method = node.name == "__hash__"
        elif isinstance(node, ast.Import | ast.ImportFrom):
            names = [node.module or ""] if isinstance(node, ast.ImportFrom) else [alias.name for alias in node.names]
            for name in names:
                if reason := BANNED_MODULES.get(name.partition(".")[0]):
                    yield node.lineno, f"{name}: {reason}"
        elif isinstance(node, ast.Name) and node.id == "hash" and not inside_hash_method:
            # Salted per process: two nodes, or one node before and after a restart, would disagree.
            yield node.lineno, "builtin hash(): differs between processes; use aegis_replication.hash"
        elif isinstance(node, ast.Call):
            yield from banned_call(node)
        waiting += [(child, inside_hash_method) for child in ast.iter_child_nodes(node)]


def banned_call(node: ast.Call) -> Iterator[tuple[int, str]]:
    match node.func:
        case ast.Name(id=name) if name in BANNED_CALLS:
            yield node.lineno, f"{name}(): {BANNED_CALLS[name]}"
        case ast.Attribute(value=ast.Name(id=owner), attr=name) if (owner, name) in BANNED_METHODS:
            yield node.lineno, f"{owner}.{name}(): {BANNED_METHODS[owner, name]}"
    for keyword in node.keywords:
        if keyword.arg == "shell" and isinstance(keyword.value, ast.Constant) and keyword.value.value is True:
            yield node.lineno, "shell=True: use a list of arguments"
