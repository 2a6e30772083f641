"""Collect what a page of the manual shows, as items of the form "KIND WHAT".

The kinds are:

* `name`: a module, class, function or member, by its path below the package.
* `argument`: a parameter of a signature in the references, or a keyword in a call of an imported name.
* `word`: a name or keyword without a known owner. It must belong to some documented class or function.
* `command`, `flag`, `setting` and `variable`.

The patterns also match the names of other packages and of examples. `check.py` drops what the release itself lacks.
"""

import ast
import inspect
import re
from collections.abc import Iterator

PACKAGE = "aegis_replication"
BLOCK = re.compile(r"^ *```(\w*)[^\n]*\n(.*?)^ *```", re.MULTILINE | re.DOTALL)
FLAG = re.compile(r"(?<![\w-])(--[a-z][a-z0-9-]*|-[a-z])(?![\w-])")
API_ENTRY = re.compile(r"^#{2,4} ([\w.]+)\n+(?:```py\n((?:async |def |class |@).*?)```)?", re.MULTILINE | re.DOTALL)


def items_of(page: str, *, is_api_reference: bool) -> Iterator[str]:
    """Yield the items of a page."""
    if is_api_reference:
        yield from _api_items(page)
    imported = {"aegis": ""}
    for language, code in BLOCK.findall(page):
        if language in ("python", "py", "pycon"):
            yield from _python_items(code, imported)
        elif language == "toml":
            yield from _toml_items(code)
        else:
            yield from _command_items(code.replace("\\\n", " "))
    yield from (f"variable {name}" for name in re.findall(r"\bAEGIS_[A-Z_]+", page.replace("\\_", "_")))
    yield from _text_items(BLOCK.sub("", page))


def _text_items(text: str) -> Iterator[str]:
    """Yield the items of headings, of the tables of flags and settings, and of the code within sentences."""
    heading = ""
    for line in text.splitlines():
        if line.startswith("#"):
            heading = line.lstrip("# ")
            yield from _command_items(heading)
        elif line.startswith("| `"):
            first_cell = line.split("|")[1]
            yield from (f"flag {heading} {flag}" for flag in FLAG.findall(first_cell))
            yield f"setting {heading}.{first_cell.strip(' `')}"
        for span in re.findall(r"`([^`]+)`", line):
            yield from _command_items(span)
            yield from (f"flag aegis {flag}" for flag in FLAG.findall(span))
            for dotted in re.findall(r"[A-Za-z_][\w.]*\w", span):
                if "." in dotted or not dotted.islower():  # `node` in a sentence isn't a module
                    yield f"name {re.sub(rf'^(aegis|{PACKAGE})[.]', '', dotted)}"
                yield f"setting {dotted}"
                yield from (f"word {word}" for word in dotted.split("."))


def _api_items(page: str) -> Iterator[str]:
    """Yield the headings of an API reference, with the parameters and fields in the block below each."""
    for path, code in API_ENTRY.findall(page):
        yield f"name {path}"
        for field in re.findall(r"^    (\w+)(?::| =)", code.split("def ")[0], re.MULTILINE):
            yield f"name {path}.{field}"
        if signature := re.search(r"def (\w+\(.*)", code, re.DOTALL):
            nodes = _nodes(f"def {signature[1].strip()}: ...")
            yield from (f"argument {path} {node.arg}" for node in nodes if isinstance(node, ast.arg))


def _python_items(code: str, imported: dict[str, str]) -> Iterator[str]:
    """Yield what a block of Python uses. `imported` maps the page's local names to paths below the package."""

    def path_of(node: ast.AST) -> str | None:
        if isinstance(node, ast.Attribute) and (owner := path_of(node.value)) is not None:
            return f"{owner}.{node.attr}".lstrip(".")
        return imported.get(node.id) if isinstance(node, ast.Name) else None

    nodes = _nodes(code)
    for node in nodes:
        module = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
        for each in node.names if isinstance(node, ast.Import | ast.ImportFrom) else ():
            if (full := module + each.name).startswith(PACKAGE):
                imported[each.asname or each.name] = full.removeprefix(PACKAGE).lstrip(".")
                yield f"name {imported[each.asname or each.name]}"
    for node in nodes:
        if isinstance(node, ast.Attribute):
            yield f"word {node.attr}" if (path := path_of(node)) is None else f"name {path}"
        elif isinstance(node, ast.Call):
            for keyword in filter(None, (each.arg for each in node.keywords)):
                yield f"word {keyword}"
                if path := path_of(node.func):
                    yield f"argument {path} {keyword}"


def _nodes(code: str) -> list[ast.AST]:
    """Return all nodes of a block of Python; none if it is only a fragment."""
    if ">>>" in code:
        code = "\n".join(re.findall(r"^\s*(?:>>>|\.\.\.) (.*)", code, re.MULTILINE))
    try:
        return list(ast.walk(ast.parse(inspect.cleandoc("\n" + code))))
    except SyntaxError:
        return []


def _toml_items(code: str) -> Iterator[str]:
    section = ""
    for header, key in re.findall(r"^\s*(?:\[+([\w.]+)\]+|#? ?(\w+) *=)", code, re.MULTILINE):
        section = header or section
        yield f"setting {section}.{key}"


def _command_items(text: str) -> Iterator[str]:
    """Yield each beginning of each `aegis` command line as a command, and the line's flags for it."""
    for words, rest in re.findall(r"\b(aegis(?: [a-z][a-z-]*)+)([^|;\n]*)", text):
        for count in range(2, len(parts := words.split()) + 1):
            yield f"command {(command := ' '.join(parts[:count]))}"
            yield from (f"flag {command} {flag}" for flag in FLAG.findall(rest))
