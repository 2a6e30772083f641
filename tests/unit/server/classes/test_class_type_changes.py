"""A version of a class with other types keeps the stored values or refuses the call, and stops no node."""

import pytest

import aegis_replication as aegis
from aegis_replication.errors import CommandFailed, InvalidCommand
from tests.support.class_deploys import release
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run


def version(attribute, body="pass", top=""):
    """Return a class with one attribute `x`, whose command `go` runs `body`, and then shows the attribute."""
    return release(f"""
import asyncio, pathlib, time, msgspec
{top}
class Account(StateMachine):
    x: {attribute}
    @command
    def go(self) -> str:
        {body}
        return repr(self.x)
    @query
    def show(self) -> str:
        return repr(self.x)
""")


def item(*fields, options=""):
    """Return the source of the dataclass `Item`."""
    return f"@dataclasses.dataclass({options})\nclass Item:\n    " + "\n    ".join(fields)


def deploy(directory, cls, method="go", **options):
    """Start a node with `cls`, and return the result of one call. The node must still take a put afterwards."""

    async def main():
        async with aegis.open(directory, machines=[cls], **options) as db:
            try:
                return await getattr(db.machine(cls), method)()
            finally:
                await db.put("alive", "yes")

    return run(main())


@pytest.mark.long
def test_older_class_cannot_give_an_object_the_newer_field_of_another(tmp_path):
    attribute = "dict[str, Item] = {}"
    new = version(attribute, "self.x = {'a': Item(1, 'ada'), 'b': Item(2, 'bob')}", item("n: int", "owner: str = ''"))
    deploy(tmp_path, new)

    deploy(tmp_path, version(attribute, "self.x['a'] = self.x.pop('b')", item("n: int")))

    assert deploy(tmp_path, new, "show") == "{'a': Item(n=2, owner='bob')}"


@pytest.mark.long
def test_default_of_a_new_field_is_stored_by_a_command_that_uses_the_object(tmp_path):
    attribute = "dict[str, Item] = {}"
    deploy(tmp_path, version(attribute, "self.x['a'] = Item(5)", item("n: int")))
    deploy(tmp_path, version(attribute, "self.x['a'] = Item(5, 'USD')", item("n: int", "unit: str = 'USD'")))

    assert "USD" in deploy(tmp_path, version(attribute, top=item("n: int", "unit: str = 'EUR'")), "show")


OMITTING = "class Item(msgspec.Struct, omit_defaults=True): unit: str = {!r}"
MISREADINGS = {
    "list to set": (("list[int] = [1, 1]",), ("set[int] = set()",)),
    "pairs to dict": (("list[tuple[int, int]] = [(1, 5), (1, 7)]",), ("dict[int, int] = {}",)),
    "pairs to optional dict": (("list[tuple[int, int]] = [(1, 5), (1, 7)]",), ("dict[int, int] | None = None",)),
    "omitted default": (
        ("list[Item] = [Item()]", "pass", OMITTING.format("USD")),
        ("list[Item] = []", "pass", OMITTING.format("EUR")),
    ),
    "unhashable key": (
        ("dict[Item, bytes] = {}", "self.x[Item(1)] = bytes(2**20 + 1)", item("n: int", options="frozen=True")),
        ("dict[Item, bytes] = {}", "pass", item("n: int", "__hash__ = None", options="frozen=True, eq=False")),
    ),
    "factory of the wrong type": (
        ("list[Item] = [Item(1)]", "pass", item("n: int")),
        ("list[Item] = []", "pass", item("n: int", "at: int = dataclasses.field(default_factory=lambda: 0.5)")),
    ),
}


@pytest.mark.long
@pytest.mark.parametrize("change", MISREADINGS)
def test_class_that_would_misread_the_data_is_refused_and_can_be_rolled_back(tmp_path, change):
    old, new = (version(*each) for each in MISREADINGS[change])
    stored = deploy(tmp_path, old)

    with pytest.raises(InvalidCommand, match=r"Account\.x"):
        deploy(tmp_path, new)
    assert deploy(tmp_path, old, "show") == stored


@pytest.mark.long
def test_new_post_init_cannot_make_a_stored_value_unencodable(tmp_path):
    attribute = "dict[uuid.UUID, Item] = {}"
    deploy(tmp_path, version(attribute, "self.x[uuid.UUID(int=1)] = Item('a')", item("path: str")))
    converting = item("path: str", "def __post_init__(self): self.path = pathlib.Path(self.path)")

    assert "Item(path='a')" in deploy(tmp_path, version(attribute, "self.x[uuid.UUID(int=1)]", converting))


@pytest.mark.long
def test_enum_member_that_was_renamed_with_an_alias_can_be_rolled_back(tmp_path):
    old = version("Plan = Plan.BASIC", top="class Plan(enum.Enum): BASIC = 1")
    deploy(tmp_path, old)
    deploy(tmp_path, version("Plan = Plan.FREE", top="class Plan(enum.Enum): FREE = 1; BASIC = 1"))

    assert deploy(tmp_path, old) == "<Plan.BASIC: 1>"


@pytest.mark.long
def test_attribute_that_is_set_through_vars_is_stored_or_rolled_back(tmp_path):
    cls = version("int = 0", "vars(self).update(x=self.x + 5); assert self.x < 10")

    assert deploy(tmp_path, cls) == "5"
    with pytest.raises(CommandFailed):
        deploy(tmp_path, cls)
    assert deploy(tmp_path, cls, "show") == "5"


def test_cancellation_that_a_command_raises_once_fails_the_call(tmp_path):
    cls = version("int = 0", "if errors: raise errors.pop()", "errors = [asyncio.CancelledError()]")

    with pytest.raises(CommandFailed, match="CancelledError"):
        deploy(tmp_path, cls)


@pytest.mark.long
def test_own_object_raises_if_its_class_cannot_read_the_state(tmp_path):
    old, new = version("str = ''", "self.x = 'text'"), version("int = 0")

    async def main():
        async with aegis.open(tmp_path, state_machine=old) as db:
            await db.machine(old).go()
        async with aegis.open(tmp_path, state_machine=(own := new())) as db:
            with pytest.raises(InvalidCommand):
                await db.machine(new).show()
            with pytest.raises(AttributeError, match="can't read its state"):
                _ = own.x

    run(main())


@pytest.mark.long
def test_failed_command_stores_no_default_of_the_wrong_type(tmp_path):
    old = version("Item = Item(1)", top=item("n: int", options="frozen=True"))
    stored = deploy(tmp_path, old)
    mistyped = item("n: int", "note: str = None", options="frozen=True")

    with pytest.raises(CommandFailed):
        deploy(tmp_path, version("Item = Item(1, '')", "self.x = dataclasses.replace(self.x, n=2)", mistyped))
    corrected = item("n: int", "note: str = ''", options="frozen=True")
    assert deploy(tmp_path, version("Item = Item(1)", top=corrected), "show") == stored.replace(")", ", note='')")


@pytest.mark.long
def test_list_that_is_set_through_vars_and_then_read_is_stored(tmp_path):
    cls = version("list[int] = []", "vars(self).update(x=[1])")

    assert deploy(tmp_path, cls) == deploy(tmp_path, cls, "show") == "[1]"
