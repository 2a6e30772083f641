"""Tests the length and truth of pages, and the error for a cursor that doesn't fit."""

import re
from pathlib import Path
from typing import Any

import pytest

import aegis_replication as aegis
from aegis_replication import sync
from aegis_replication._client.queues.inspection import JobPage


@pytest.mark.parametrize("kind", [aegis.EntryPage, JobPage])
def test_a_page_is_false_only_if_it_is_empty_and_the_last(kind: Any) -> None:
    pages = [kind((), None), kind((), "next"), kind(("a", "b"), None)]

    assert [(len(page), bool(page)) for page in pages] == [(0, False), (0, True), (2, True)]


async def test_a_cursor_that_does_not_fit_raises_invalid_cursor() -> None:
    async with aegis.open() as db:
        numbers = db.collection("n/", int)
        async with db.watch(prefix="other/") as changes:
            await db.put("other/1", "")
            foreign = (await anext(changes)).cursor

        with pytest.raises(aegis.InvalidCursor):
            await numbers.list(cursor="damaged")
        for cursor in ("damaged", foreign):
            with pytest.raises(aegis.InvalidCursor):
                numbers.watch(since=cursor)


def test_the_manual_answers_a_damaged_cursor_and_a_taken_value_with_client_errors() -> None:
    page = (Path(__file__).parents[3] / "docs" / "how-to" / "web-frameworks.md").read_text(encoding="utf-8")
    names: dict[str, Any] = {"sync": sync}
    exec(re.findall(r"def status_of.*?(?=```)", page, re.DOTALL)[0], names)
    errors = [sync.InvalidCursor(""), sync.UniqueViolation("", None, 1, 2), sync.InvalidArgument("")]

    assert [*map(names["status_of"], errors)] == [400, 409, 500]
