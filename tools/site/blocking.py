"""Derive the blocking form of a page's async examples, which the site shows in tabs and the tests run.

The blocking form drops `async` and `await`, and uses `sync` for `aegis` and `time.sleep` for `asyncio.sleep`.
A block has none if:

- it is fenced as ```` ```python async-only: REASON ````;
- it is a file of an async application, whose first line is a comment such as `# main.py`;
- it uses a name of `ASYNC_ONLY`; or
- it reads a variable, function or class that a block without a blocking form has defined.
"""

import ast
import re
import symtable
from textwrap import indent

from aegis_replication import sync

FENCE = re.compile(r"^```(?P<label>[^\n`]*)\n(?P<text>.*?)^```[ ]*$", flags=re.MULTILINE | re.DOTALL)
ASYNC_ONLY = re.compile(
    r"\b(asyncio|aegis_cluster|fastapi|aiohttp|asyncpg|asynccontextmanager|aclosing|aclose|Async[A-Z]\w+"
    r"|Cluster|Messenger|RaftNode|TransactionCoordinator|TwoPhaseCommit)\b"
)
_ASYNC = re.compile(r"\b(await|async) ")
_PROSE = r'''#.*|"""[\s\S]*?"""|"(?:\\.|[^"\\\n])*"|'(?:\\.|[^'\\\n])*\''''  # comments and strings
_REWRITES = {
    _ASYNC.pattern: "",
    r"^import aegis_replication as aegis\b": "from aegis_replication import sync",
    r"(?<![\w.])aegis\.(?=\w)": "sync.",
    r"\ba(next|iter)\(": r"\1(",
    r"\basyncio\.sleep\(": "time.sleep(",
    r"\basyncio\.run\((\w+\(\))\)": r"\1",
    r"^import asyncio\n": "",
}


def blocking_forms(page: str) -> dict[int, str | None]:
    """Return the blocking form of each Python block, or None if it has none, by the offset of its fence.

    The result is empty if no async example of the page has a blocking form.
    """
    forms: dict[int, str | None] = {}
    unavailable: set[str] = set()
    missing_imports = {"time": "import time"}  # and those of the blocks that the blocking reader skips
    defined: set[str] = set()
    is_needed = False
    for block in FENCE.finditer(page):
        if not block["label"].startswith("python"):
            continue
        is_run = "no-run" not in block["label"]  # otherwise it replaces no name that later blocks use
        is_async = bool(_ASYNC.search(_code(block["text"])))
        text = _rewrite(block["text"])
        read, bound = names(text)
        imports = _imports(text)
        is_file = re.match(r"# \S+\.py\b", text)
        if is_file and not is_async:
            forms[block.start()] = block["text"]
        elif (
            is_file
            or block["label"].startswith("python async-only: ")
            or (is_async and ASYNC_ONLY.search(_code(text)))
            or read & unavailable
        ):
            forms[block.start()] = None
            missing_imports |= imports
            unavailable |= bound - imports.keys() - (set() if is_run else defined)
        else:
            added = sorted((read - defined) & missing_imports.keys())
            forms[block.start()] = ("".join(f"{missing_imports[name]}\n" for name in added) + "\n" + text).lstrip()
            unavailable -= bound
            if is_run:
                defined |= {*bound, *added}
            is_needed |= is_async
    return forms if is_needed else {}


def with_tabs(page: str) -> str:
    """Return the page with a tab for each form of its examples."""
    forms = blocking_forms(page)

    def tabs(block: re.Match[str]) -> str:
        form = forms.get(block.start(), block["text"])
        if form == block["text"]:
            return block[0]
        if form is None:
            return _tab("asyncio only", block["text"], ":new-set:\n")
        return _tab("Blocking", form, ":new-set:\n") + _tab("asyncio", block["text"])

    return FENCE.sub(tabs, page)


def names(source: str) -> tuple[set[str], set[str]]:
    """Return the global names that `source` reads without binding them, and those that it binds."""
    # As a function's body, because symtable may refuse `await` at the top level.
    top = symtable.symtable(f"async def _():\n{indent(source, ' ')}\n pass", "page", "exec").get_children()[-1]
    read, tables = set[str](), [top]
    for table in tables:
        read |= {symbol.get_name() for symbol in table.get_symbols() if symbol.is_global()}
        tables += table.get_children()
    return read, {symbol.get_name() for symbol in top.get_symbols() if symbol.is_local()}


def _rewrite(source: str) -> str:
    for pattern, replacement in _REWRITES.items():
        source = _replace_in_code(pattern, replacement, source)
    source = re.sub(r"`async (for|with)`", r"`\1`", source)  # in comments
    original = source
    for node in ast.walk(ast.parse(original)):
        if isinstance(node, ast.Attribute | ast.Subscript) and isinstance(node.value, ast.Call):
            call = re.escape(ast.get_source_segment(original, node.value) or "")
            source = re.sub(rf"(?<![\w)\]])\(({call})\)(?=[.\[])", r"\1", source)  # was `(await call()).value`
        elif isinstance(node, ast.ImportFrom) and node.module == "aegis_replication":
            line = ast.unparse(node)
            if any(each.name in vars(sync) for each in node.names):  # such as `connect`, which has two forms
                source = source.replace(line, line.replace(" import ", ".sync import "))
    return source.lstrip()


def _replace_in_code(pattern: str, replacement: str, source: str) -> str:
    """Replace `pattern` outside comments and strings, but also in the fields of f-strings."""

    def replace(match: re.Match[str]) -> str:
        if match["formatted"]:
            return re.sub(r"\{.*?\}", lambda field: re.sub(pattern, replacement, field[0]), match[0])
        return match["prose"] or match.expand(replacement)

    return re.sub(rf"{pattern}|(?P<formatted>\bf)?(?P<prose>{_PROSE})", replace, source, flags=re.MULTILINE)


def _code(source: str) -> str:
    return re.sub(_PROSE, "", source)


def _imports(source: str) -> dict[str, str]:
    """Return an import statement for each name that `source` imports."""
    return {
        alias.asname or alias.name.partition(".")[0]: (
            f"{f'from {node.module} ' if isinstance(node, ast.ImportFrom) else ''}import {ast.unparse(alias)}"
        )
        for node in ast.parse(source).body
        if isinstance(node, ast.Import | ast.ImportFrom)
        for alias in node.names
    }


def _tab(title: str, source: str, options: str = "") -> str:
    return f"````{{tab}} {title}\n{options}\n```python\n{source}```\n````\n"
