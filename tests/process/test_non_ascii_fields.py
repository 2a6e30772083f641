"""Fields whose names aren't ASCII. msgspec misses them only in a process that has never encoded them."""

import subprocess
import sys
from pathlib import Path

TYPES = """
from dataclasses import dataclass
from typing import Annotated, Generic, Literal, TypedDict, TypeVar
import attrs, msgspec
from aegis_replication import Index, sync

T = TypeVar("T")

@dataclass
class Shoe:
    größe: int = 0
    sold: int = 0

@attrs.define
class Report:
    año: int = 0

class Price(TypedDict, total=False):
    価格: int

@dataclass
class Tree(Generic[T]):
    élément: T
    children: "list[Tree[T]]"
    mark: Literal[1, "a", None] = None
"""


def output_of(program: str, directory: Path) -> str:
    (directory / "program.py").write_text(TYPES + program, encoding="utf-8")
    command = [sys.executable, "program.py"]
    return subprocess.check_output(command, cwd=directory, text=True, timeout=120).strip()


def test_new_process_reads_non_ascii_fields_of_records_and_jobs(tmp_path: Path) -> None:
    opening = """
with sync.open("data", timeout=60) as db:
    shoes = db.collection("shoes/", Shoe, indexes=[Index("größe")])
    trees, reports = db.collection("trees/", Tree[Price]), db.queue("reports", Report)
    tree = Tree({}, [Tree(Price(価格=5), [])])
"""
    writing = """
    shoes.build_indexes(), shoes.put("a", Shoe(42)), trees.put("a", tree), reports.put(Report(2026))
"""
    reading = """
    shoes.update("a", increment={"sold": 1})
    print(shoes.get("a").größe, shoes.find_one(größe=42).key, trees.get("a") == tree, reports.get().value.año)
"""
    output_of(opening + writing, tmp_path)

    assert output_of(opening + reading, tmp_path) == "42 a True 2026"


def test_prepared_field_names_match_in_msgpack_and_in_conversions(tmp_path: Path) -> None:
    program = """
from aegis_replication._base.typed_decoders import prepare_field_names

kind = dict[str, tuple[Annotated[Shoe, msgspec.Meta(title="shoe")], Tree[Price] | None]]
plain = msgspec.json.decode('{"a": [{"größe": 42}, {"élément": {"価格": 5}, "children": []}]}')
prepare_field_names(kind)
expected = {"a": (Shoe(42), Tree(Price(価格=5), []))}
print(msgspec.convert(plain, kind) == msgspec.msgpack.decode(msgspec.msgpack.encode(plain), type=kind) == expected)
"""

    assert output_of(program, tmp_path) == "True"
