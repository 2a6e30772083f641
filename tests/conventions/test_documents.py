"""Run every Python block of README.md and docs/, and compare its output with the page.

A page is one program: its blocks share one namespace and one event loop, and may `await` at the top level. A block
without `await` runs outside the loop, so it may be a whole program that ends with `asyncio.run(main())`. A block fenced
as ```` ```text output ```` is compared with the output of the Python block above it. A block that cannot run here gives
the reason:
```` ```python no-run: needs three machines ````.

Code that isn't run is checked for names that the page never defines or imports.
"""

import ast
import asyncio
import builtins
import contextlib
import inspect
import io
import re
import symtable
from collections.abc import Iterator
from pathlib import Path
from textwrap import indent

import msgspec
import pytest

ROOT = Path(__file__).parents[2]
PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
FENCE = re.compile(r"^```(?P<label>[^\n`]*)\n(?P<text>.*?)^```[ ]*$", flags=re.MULTILINE | re.DOTALL)


class Block(msgspec.Struct, frozen=True, gc=False):
    label: str
    text: str
    line: int  # of its first line, counted from 0


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_python_blocks_run_and_print_documented_output(
    page: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)

    run_page(page.read_text(encoding="utf-8"), str(page))


def test_page_runner_detects_wrong_output_and_exceptions() -> None:
    with pytest.raises(AssertionError, match="printed"):
        run_page("```python\nprint(1 + 1)\n```\n\n```text output\n3\n```\n", "page.md")
    with pytest.raises(ZeroDivisionError):
        run_page("```python\n1 / 0\n```\n", "page.md")


def test_blocks_share_a_namespace_and_support_top_level_await() -> None:
    run_page(
        "```python\nimport asyncio\nfuture = asyncio.get_running_loop().create_future()\nawait asyncio.sleep(0)\n```\n"
        "```python\nfuture.set_result(2)\nprint(await future)\n```\n\n```text output\n2\n```\n"
        "```python\nasyncio.run(asyncio.sleep(0, print(3)))\n```\n\n```text output\n3\n```\n"
        "```python no-run: divides by zero\n1 / 0\n```\n",
        "page.md",
    )


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_code_uses_only_names_that_its_page_defines(page: Path) -> None:
    assert undefined_names(page.read_text(encoding="utf-8")) == set()


@pytest.mark.parametrize(
    ("page", "names"),
    [
        ("Call `await Cluster(db).enable_shards()`.", {"Cluster"}),
        ("Call `Cluster(db).members()`, or see `Cluster.members`, `Index('a')` and `put()`.", {"Cluster"}),
        ("```python no-run: waits\nawait asyncio.sleep(9)\n```\n", {"asyncio"}),
        ("```python\ndef never_called(key):\n    return json.loads(key)\n```\n`await f(key)`", {"json", "f", "key"}),
        ("```python\nimport aegis_replication as aegis\n```\nCall `await aegis.Cluster(db).members()`.", set()),
    ],
)
def test_undefined_names_are_found_in_blocks_and_in_prose(page: str, names: set[str]) -> None:
    assert undefined_names(page) == names


def undefined_names(page: str) -> set[str]:
    """Return the global names that the page's code reads but never binds. `db` and `error` need no definition."""
    pieces = [block.text for block in blocks(page) if block.label.startswith("python")]
    pieces += filter(is_statement, (span.replace("\n", " ") for span in re.findall(r"`([^`]+)`", FENCE.sub("", page))))
    read, bound = set[str](), {"db", "error", "__file__", *dir(builtins)}
    for piece in pieces:  # as a function's body, because symtable may refuse `await` at the top level
        top = symtable.symtable(f"async def _():\n{indent(piece, ' ')}", "page", "exec").get_children()[-1]
        bound |= {symbol.get_name() for symbol in top.get_symbols() if symbol.is_local()}
        tables = [top]
        for table in tables:
            read |= {symbol.get_name() for symbol in table.get_symbols() if symbol.is_global()}
            tables += table.get_children()
    return read - bound


def is_statement(span: str) -> bool:
    """Return whether inline code is meant to be typed: it awaits, or uses a call's result. Other spans name an API."""
    try:
        nodes = list(ast.walk(ast.parse(span)))
    except SyntaxError:
        return False
    return any(
        isinstance(node, ast.Await) or (isinstance(node, ast.Attribute) and isinstance(node.value, ast.Call))
        for node in nodes
    )


def blocks(page: str) -> Iterator[Block]:
    for match in FENCE.finditer(page):
        yield Block(match["label"].strip(), match["text"], page.count("\n", 0, match.start("text")))


def run_page(page: str, name: str) -> None:
    namespace: dict[str, object] = {"__name__": "__main__"}
    printed = ""
    with asyncio.Runner() as runner:
        for block in blocks(page):
            if block.label == "text output":
                assert printed == block.text, f"{name}:{block.line}: printed {printed!r}, the page says {block.text!r}"
            elif block.label == "python":
                printed = run_block(block, name, namespace, runner)
            else:
                assert not block.label.startswith("python") or block.label.startswith("python no-run: "), block.label


def run_block(block: Block, name: str, namespace: dict[str, object], runner: asyncio.Runner) -> str:
    """Run a block and return its output. It keeps the page's line numbers, so that tracebacks point into the page."""
    code = compile(
        "\n" * block.line + block.text, name, "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, dont_inherit=True
    )
    output = io.StringIO()
    with contextlib.redirect_stdout(output):
        result = eval(code, namespace)
        if inspect.iscoroutine(result):
            runner.run(result)
    return output.getvalue()
