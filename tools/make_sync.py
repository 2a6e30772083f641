"""Write the blocking API from the async one: same names, same signatures, same words.

`make sync` writes the files of sync/ that are listed here; tests/conventions notices when that is due.
"""

import ast
import re
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any

PACKAGE = Path(__file__).parents[1] / "src" / "aegis_replication"

# By file that is written: which classes and functions have a blocking twin, and where they come from.
FILES = {
    "sync/coordination.py": (("CoordinationClient", "_client.coordination.calls"),),
    "sync/transactions.py": (
        ("WriteBatch", "_client.batch"),
        ("Transaction", "_client.transactions.transaction"),
        ("Snapshot", "_client.sharding.snapshot"),
    ),
    "sync/_coordinator.py": (("DistributedTransaction", "transaction"), ("TransactionCoordinator", "transaction")),
    "sync/client.py": (
        ("MembersClient", "_client.admin.members"),
        ("UsersClient", "_client.admin.users"),
        ("BackupClient", "_client.admin.backup"),
        ("InstancesClient", "_client.classes.instances"),
        ("Client", "_client.client"),
        ("connect", "_client.client"),
    ),
    "sync/database.py": (("Database", "_database.opening"), ("open", "_database.opening")),
    "sync/local.py": (("LocalCluster", "_server.local"), ("restore", "_server.local")),
}
# By file: the names that a release had there, and that it still exports.
MOVED = {"sync/local.py": ("aegis_replication.sync.database", ("Database", "open"))}
# Modules that use only the public async API. Each is translated as a whole, so the user's code runs in its own thread.
TRANSLATED = {
    "_client/collections/collection.py": "sync/collections/collection.py",
    "_client/collections/finder.py": "sync/collections/finder.py",
    "_client/collections/streams.py": "sync/collections/streams.py",
    "_client/collections/views.py": "sync/collections/views.py",
    "_client/objects/signatures.py": "sync/_object_methods.py",
    "_client/objects/signatures.pyi": "sync/_object_methods.pyi",
}
STUB = "sync/__init__.pyi"
SUBJECTS = {
    "sync/coordination.py": "Watches, expiry, leases and locks without `await`: a part of the blocking Client.",
    "sync/transactions.py": "Batches, transactions and snapshots without `await`.",
    "sync/_coordinator.py": "The transaction coordinator without `await`.",
    "sync/client.py": "The client of a cluster without `await`, for any number of threads.",
    "sync/database.py": "An embedded or shared database in a blocking program: open() and Database.",
    "sync/local.py": "Nodes inside a blocking program: restore() and LocalCluster.",
}
TWINS = {
    "Watch": "aegis_replication.sync.watch",
    "Mirror": "aegis_replication.sync.watch",
    "Lease": "aegis_replication.sync.locks",
    "Lock": "aegis_replication.sync.locks",
    "Election": "aegis_replication.sync.locks",
    "CoordinationClient": "aegis_replication.sync.coordination",
    "WriteBatch": "aegis_replication.sync.transactions",
    "Transaction": "aegis_replication.sync.transactions",
    "Snapshot": "aegis_replication.sync.transactions",
    "DistributedTransaction": "aegis_replication.sync._coordinator",
    "MembersClient": "aegis_replication.sync.client",
    "UsersClient": "aegis_replication.sync.client",
    "BackupClient": "aegis_replication.sync.client",
    "Client": "aegis_replication.sync.client",
    "InstancesClient": "aegis_replication.sync.client",
    "InstanceProxy": "aegis_replication.sync.objects",
    "MachineProxy": "aegis_replication.sync.objects",
    "ObjectHandle": "aegis_replication.sync.objects",
    "Collection": "aegis_replication.sync.collections.collection",
    "on_loop": "aegis_replication.sync._twin",
    "on_loop, on_short_path": "aegis_replication.sync._twin",  # imported in one statement
    "Database": "aegis_replication.sync.database",
    "LocalCluster": "aegis_replication.sync.local",
}

# The class of the proxy that each method returns. Type checkers see the user's class instead.
PROXIES = {"instance": "InstanceProxy", "machine": "MachineProxy"}

# Methods that call the user's code, which is to run in the caller's thread: their bodies are copied without `await`.
# Each comes with what its body needs.
COPIED = {
    "transact": "from aegis_replication._client.transactions.work_results import blocking_result\n"
    "from aegis_replication._client.transactions.own_writes import Running\n"
    "from aegis_replication._client.transactions.transaction import Retrying, defer_confirmation",
    "collection": "",
}

# Methods that begin on the caller's thread, by class. They must keep the rules of _base/short_paths.py.
SHORT = {
    "Client": {"get", "get_many", "put", "delete", "take", "cas", "increment", "write_batch"},
    "InstancesClient": {"call", "query"},
    "Transaction": {"__aenter__", "get", "get_many", "put", "delete", "cas", "increment"},
    "WriteBatch": {"commit"},
}

WORDS = (
    (r"Any number of tasks of one event loop may", "Any number of threads may"),
    (r"\baegis\.(connect|open|restore|LocalCluster)\b", r"sync.\1"),
    (r"\basync (with|for|def)\b", r"\1"),
    (r"\s+A cancellation takes effect[^.]*\.", ""),
    (r"\s+Raises ConfigError before the first\s+start\.", ""),  # the blocking database starts instead
    (r", or a Cluster\.", "."),
    (r"\bawait ", ""),
    (r"\bawaited\b", "called"),
    (r"\bAwait `", "Call `"),
    (r" With `own_thread`, treat it as read-only\.", " Treat it as read-only."),
)

HEAD = '''"""{subject}

Written by `make sync` (tools/make_sync.py) from the async twins: change those.
"""

{imports}
'''

TWIN_MODULE = "aegis_replication.sync._twin"

Function = ast.FunctionDef | ast.AsyncFunctionDef


def make() -> dict[Path, str]:
    """The files and their text, formatted."""
    files = {STUB: make_stub()} | {name: make_file(name) for name in FILES}
    files |= {target: translate(source) for source, target in TRANSLATED.items()}
    return {PACKAGE / name: text for name, text in files.items()}


def module_of(file: str) -> str:
    """Return the name of the module in `file`, a path within the package."""
    return f"aegis_replication.{file.rpartition('.')[0].replace('/', '.')}"


def with_translated_modules(text: str) -> str:
    """Return `text` with the blocking module in place of each one that is translated as a whole."""
    for source, target in TRANSLATED.items():
        text = text.replace(module_of(source), module_of(target))
    return text


def translate(file: str) -> str:
    """Return the text of `file` without `await`, and with the blocking twins in place of the async classes."""
    subject, _, text = (PACKAGE / file).read_text(encoding="utf-8").partition("\n")
    text = with_translated_modules(text)
    for name, home in TWINS.items():
        text = re.sub(rf"from \S+ import {name}\n", f"from {home} import {name}\n", text)
    for pattern, replacement in (*WORDS, (r"__a(enter|exit|iter|next)__", r"__\1__"), ("AsyncIterator", "Iterator")):
        text = re.sub(pattern, replacement, text)
    return formatted(TRANSLATED[file], HEAD.format(subject=subject.strip('"'), imports=text.strip()))


def make_stub() -> str:
    """Return the public list of the blocking API for type checkers: the twins, and the names that both APIs share."""
    package = Source("sync.__init__")
    async_only = package.constant("_ASYNC_ONLY")
    late = {name: f"from aegis_replication.{home} import {name}" for name, home in package.constant("_LATE").items()}
    imports = [
        f"{package.import_of(name) or late.get(name) or f'from aegis_replication import {name}'} as {name}"
        for name in Source("__init__").constant("_HOMES")
        if name not in (*async_only, *PROXIES.values())
    ]
    imports += [
        "from typing import Annotated, Any, TypeAlias, TypeVar",
        '_M = TypeVar("_M", bound=StateMachine, default=Any)',
        *(f'{name}: TypeAlias = Annotated[_M, "a proxy"]' for name in PROXIES.values()),
    ]
    return formatted(STUB, HEAD.format(subject="The public list, for type checkers.", imports="\n".join(imports)))


def make_file(name: str) -> str:
    writer = Writer(module_of(name))
    parts = [writer.twin(each, module) for each, module in FILES[name]]
    home, moved = MOVED.get(name, ("", ()))
    writer.needed |= {f"from {home} import {each} as {each}" for each in moved}
    head = HEAD.format(subject=SUBJECTS[name], imports="\n".join(writer.imports()))
    return formatted(name, head + "\n\n" + "\n\n\n".join(parts) + "\n")


def formatted(name: str, text: str) -> str:
    """Return the text of the file `name` as ruff sorts and formats it."""
    ruff = str(Path(sys.executable).with_name("ruff"))
    target = ["--stdin-filename", str(PACKAGE / name)]
    for command in (["check", "--fix", "--quiet", "--select=I,F401,SIM117", *target], ["format", "--quiet", *target]):
        text = subprocess.run([ruff, *command, "-"], input=text, capture_output=True, text=True, check=True).stdout
    return text


class Writer:
    """Writes twins, and remembers which names they need."""

    def __init__(self, module: str) -> None:
        self.module = module
        self.needed = {"from typing import Any, Self", f"from {TWIN_MODULE} import GeneratedTwin"}

    def imports(self) -> list[str]:
        """Import statements, the standard library first."""
        ours = {line for line in self.needed if "aegis_replication" in line}
        return [*sorted(self.needed - ours), "", *sorted(ours)]

    # --- one twin ---

    def twin(self, name: str, module: str) -> str:
        source = Source(module).defining(name)
        original = source.find(name)
        if isinstance(original, ast.ClassDef):
            return self.class_(original, source)
        assert isinstance(original, Function), f"{name} is neither a class nor a function"
        return self.function(original, source)

    def function(self, original: Function, source: Source) -> str:
        twin = ast.unparse(original.returns).strip("'") if original.returns else "None"
        self.need(source, original)
        # Only clients survive a fork.
        thread = "BackgroundThreadProxy" if original.name == "connect" else "background_thread"
        self.needed.add(f"from aegis_replication._base.loop_thread import {thread}")
        made = f"{source.alias}.{original.name}({call_arguments(original)})"
        is_awaited = isinstance(original, ast.AsyncFunctionDef)
        result = f"{thread}().call({made})" if is_awaited else f"{twin}.around({made}, {thread}())"
        if original.name == "open":
            self.needed.add("from aegis_replication.sync._starting import StartingThread")
            result = f"{twin}.around(database := {made}, StartingThread(database._start_on_demand, shared))"
        return f"def {original.name}({signature(original)}) -> {twin}:\n{docstring(original, 1)}    return {result}"

    def class_(self, original: ast.ClassDef, source: Source) -> str:
        name = original.name
        bases = [base.id for base in original.bases if isinstance(base, ast.Name) and base.id in TWINS]
        self.needed.add(source.alias_import)
        self.need_twins(bases)
        head = f"class {name}({', '.join(bases) or 'GeneratedTwin'}):"
        methods = [method for method in original.body if isinstance(method, ast.FunctionDef | ast.AsyncFunctionDef)]
        parts = [head + "\n" + docstring(original, 1).rstrip("\n"), self.beginning(name, methods, source)]
        for method in methods:
            is_inherited = "Client" in bases and method.name == "__aexit__"
            if not is_inherited and (text := self.method(name, method, source)):
                parts.append(text)
        return "\n\n".join(parts)

    def beginning(self, name: str, methods: list[Function], source: Source) -> str:
        """How a twin gets what it is the twin of."""
        inner = f"    _inner: '{source.alias}.{name}'"  # in quotes, because a method may have the module's name
        if name not in ("LocalCluster", "TransactionCoordinator"):
            return inner
        original = next(method for method in methods if method.name == "__init__")
        self.need(source, original)
        if name == "TransactionCoordinator":
            self.needed.add(f"from {TWIN_MODULE} import client_parts")
            return (
                f"{inner}\n\n    def __init__(self, {signature(original)}) -> None:\n"
                "        db, self._thread = client_parts(db)\n"
                f"        self._inner = {source.alias}.{name}({call_arguments(original)})"
            )
        self.needed.add("from aegis_replication._base.loop_thread import background_thread")
        return (
            f"{inner}\n\n    def __init__(self, {signature(original)}) -> None:\n"
            f"        self._inner = {source.alias}.{name}({call_arguments(original)})\n"
            "        self._thread = background_thread()"
        )

    def method(self, owner: str, method: Function, source: Source) -> str | None:
        """Return the blocking twin of a method of the class `owner`; None if it has none."""
        name = method.name
        if name == "__aenter__" and owner in ("Database", "LocalCluster"):
            self.needed.add("from aegis_replication.sync._starting import enter_or_close")
            entry = "enter_or_close(self._thread, self._inner)"
            return f"    def __enter__(self) -> Self:\n        {entry}\n        return self"
        if name == "__aenter__":
            call = "call_short" if name in SHORT.get(owner, ()) else "call"
            lines = [f"self._thread.{call}(self._inner.__aenter__())", "return self"]
            if owner == "Transaction":
                self.needed.add("from aegis_replication._client.transactions.enclosing import note_entry")
                lines.insert(1, "note_entry(self._inner)  # the call may have run in a copy of the context")
            return "\n        ".join(["    def __enter__(self) -> Self:", *lines])
        if name == "__aexit__":
            self.need(source, method)
            head = f"    def __exit__(self, {signature(method)}) -> None:\n"
            work = "self._inner.__aexit__(kind, error, traceback)"
            if owner == "Transaction":  # `call_close` may skip its work, which must not happen to a commit
                lines = [
                    "call = self._thread.call_short if error is None else self._thread.call_close",
                    "try:",
                    f"    call({work})",
                    "except BaseException:",
                    "    self._inner._attempt.abandon_commit()",
                    "    raise",
                ]
                return head + "\n".join(f"        {line}" for line in lines)
            return f"{head}        self._thread.call_close({work})"
        if name == "__len__":
            return "    def __len__(self) -> int:\n        return len(self._inner)"
        if name.startswith("_"):
            return None
        self.need(source, method)
        returns = for_blocking(ast.unparse(method.returns)) if method.returns else "None"
        decorators = [ast.unparse(each) for each in method.decorator_list]
        head = "".join(f"    @{each}\n" for each in decorators)
        parameters = f"self, {signature(method)}".removesuffix(", ")
        head += f"    def {name}{type_parameters(method)}({parameters}) -> {returns}:\n"
        if "overload" in decorators:
            self.needed.add("from typing import overload")
            return f"{head.rstrip()} ..."
        if name in COPIED:
            self.needed.add(COPIED[name])
            return head + docstring(method, 2) + copied(method)
        if "property" in decorators:
            return f"{head}{docstring(method, 2)}        return self._thread.call_function(lambda: self._inner.{name})"
        return f"{head}{docstring(method, 2)}        {self.body(owner, method, returns)}"

    def body(self, owner: str, method: Function, returns: str) -> str:
        """Return the statements that pass the arguments on to the async method."""
        arguments = call_arguments(method)
        if owner == "TransactionCoordinator" and arguments == "tx":
            arguments = "tx._inner"
        there = f"self._inner.{method.name}"
        if returns == "Self" and isinstance(method, ast.FunctionDef):
            return f"{there}({arguments})\n        return self"
        if returns == "Self":
            return f"self._thread.call({there}({arguments}))\n        return self"
        if proxy := PROXIES.get(method.name):
            self.need_twins([proxy])
            self.needed.add("from typing import cast")
            made = f"{proxy}.around({there}({arguments}), self._thread)"
            return f"return cast({returns!r}, {made})"
        if (twin := returns.partition("[")[0]) in TWINS or twin.startswith("aegis_replication.sync."):
            self.need_twins([twin] if twin in TWINS else [])
            inner = f"{there}({arguments})"
            if isinstance(method, ast.AsyncFunctionDef):
                inner = f"self._thread.call({inner})"
            return f"return {twin}.around({inner}, self._thread)"
        if returns.startswith("Iterator["):
            return f"return self._thread.iterate({there}({arguments}))"
        call = "call_short" if method.name in SHORT.get(owner, ()) else "call"
        work = f"{'call_close' if method.name == 'close' else call}({there}({arguments}))"
        if isinstance(method, ast.FunctionDef):
            work = f"call_function({there}{', ' * bool(arguments)}{arguments})"
        return f"self._thread.{work}" if returns == "None" else f"return self._thread.{work}"

    def need_twins(self, names: list[str]) -> None:
        self.needed |= {f"from {TWINS[name]} import {name}" for name in names if TWINS[name] != self.module}

    def need(self, source: Source, node: Function) -> None:
        """Import what a signature names."""
        parts: list[ast.AST] = [node.args, *node.type_params]
        if node.returns is not None:
            parts.append(node.returns)
        annotations = [node.returns, *(each.annotation for each in ast.walk(node.args) if isinstance(each, ast.arg))]
        parts += [ast.parse(str(each.value)) for each in annotations if isinstance(each, ast.Constant)]
        for part in parts:
            for each in ast.walk(part):
                if isinstance(each, ast.Name) and each.id not in (*TWINS, "Awaitable"):
                    line = source.import_of(each.id)
                    if line:
                        self.needed.add(for_blocking(line))
        self.needed.add(source.alias_import)


class Source:
    """One module that twins are made from."""

    def __init__(self, module: str) -> None:
        self.module = f"aegis_replication.{module}"
        self.tree = ast.parse((PACKAGE / f"{module.replace('.', '/')}.py").read_text(encoding="utf-8"))
        package, _, self.alias = self.module.rpartition(".")
        self.alias_import = f"from {package} import {self.alias}"

    def defining(self, name: str) -> Source:
        """Return the module that defines `name`, which this one may only export. A twin still imports this one."""
        _, home, *_ = (self.import_of(name) or f"from {self.module}").split()
        source = Source(home.removeprefix("aegis_replication."))
        source.alias, source.alias_import = self.alias, self.alias_import
        return source

    def find(self, name: str) -> ast.stmt:
        return next(node for node in self.tree.body if getattr(node, "name", "") == name)

    def constant(self, name: str) -> Any:
        """Return the literal that the module assigns to `name`."""
        node = next(node for node in self.tree.body if isinstance(node, ast.Assign) and name in defined(node))
        return ast.literal_eval(node.value)

    def import_of(self, name: str) -> str | None:
        """How `name` is imported there, or from there; None for a builtin."""
        for node in self.tree.body:
            if isinstance(node, ast.ImportFrom):
                if name in (alias.asname or alias.name for alias in node.names):
                    return f"from {node.module} import {name}"
            elif isinstance(node, ast.Import):
                if name in (alias.asname or alias.name for alias in node.names):
                    return f"import {name}"
            elif name in defined(node):
                return f"from {self.module} import {name}"
        return None


def defined(node: ast.stmt) -> Iterator[str]:
    if isinstance(node, ast.AnnAssign) and isinstance(node.target, ast.Name):
        yield node.target.id
    elif isinstance(node, ast.Assign):
        yield from (target.id for target in node.targets if isinstance(target, ast.Name))
    elif isinstance(node, ast.ClassDef | ast.FunctionDef):
        yield node.name


def signature(node: Function) -> str:
    """The parameters as written, without self."""
    arguments = ast.parse(f"def f({ast.unparse(node.args)}): ...").body[0]
    assert isinstance(arguments, ast.FunctionDef), "a def is a def"
    if arguments.args.args and arguments.args.args[0].arg == "self":
        del arguments.args.args[0]
    return for_blocking(ast.unparse(arguments.args))


def type_parameters(function: Function) -> str:
    """Return the brackets that follow the name of a generic function, or ""."""
    return f"[{', '.join(map(ast.unparse, function.type_params))}]" if function.type_params else ""


def call_arguments(node: Function) -> str:
    """The same parameters, passed on."""
    parts = [each.arg for each in node.args.args if each.arg != "self"]
    parts += [f"*{node.args.vararg.arg}"] if node.args.vararg else []
    parts += [f"{each.arg}={each.arg}" for each in node.args.kwonlyargs]
    parts += [f"**{node.args.kwarg.arg}"] if node.args.kwarg else []
    return ", ".join(parts)


def docstring(node: Function | ast.ClassDef, depth: int) -> str:
    text = ast.get_docstring(node)
    assert text, f"{node.name} has no docstring to take over"
    for pattern, replacement in WORDS:
        text = re.sub(pattern, replacement, text)
    indent = "    " * depth
    lines = [line and indent + line for line in text.split("\n")]
    end = '"""' if len(lines) == 1 else f'\n{indent}"""'
    return f'{indent}"""' + "\n".join(lines).lstrip() + f"{end}\n"


def for_blocking(annotation: str) -> str:
    annotation = re.sub(r"\bAwaitable\[(\w+)\]", r"\1", re.sub(r"^'(.*)'$", r"\1", annotation))
    annotation = re.sub(r"^aegis_replication\.", "aegis_replication.sync.", annotation)
    return annotation.replace("AsyncIterator", "Iterator").replace("AsyncProxy", "BlockingProxy")


def copied(method: Function) -> str:
    """The method's own statements without `await`; what isn't a method is asked of the async twin."""
    text = "\n".join(ast.unparse(each) for each in method.body[1:])
    text = re.sub(r"\bawait |\basync (?=with|for)", "", text)
    text = re.sub(r"\bself\.(timeout|_dispatcher)\b", r"self._inner.\1", text)
    text = with_translated_modules(text.replace("awaitable_result(", "blocking_result("))
    return textwrap.indent(text, " " * 8)


if __name__ == "__main__":
    for path, text in make().items():
        path.write_text(text, encoding="utf-8")
