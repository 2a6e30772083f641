"""The limit on what one command of a class may write."""

import pytest

import aegis_replication as aegis
from aegis_replication._classes import journal

LIMIT = 10_000


class Archive(aegis.StateMachine):
    blob: bytes = b""
    lines: list[str] = []  # noqa: RUF012
    files: dict[int, bytes] = {}  # noqa: RUF012

    @aegis.command
    def grow(self, part: str, count: int) -> None:
        numbers = range(len(self.lines) + len(self.files), len(self.lines) + len(self.files) + count)
        if part == "blob":
            self.blob += bytes(100 * count)
        elif part == "lines":
            self.lines += [f"{each:<100}" for each in numbers]
        elif part == "items":
            self.files.update(dict.fromkeys(numbers, bytes(100)))
        else:
            self.files = self.files | dict.fromkeys(numbers, bytes(100))

    @aegis.query
    def count(self) -> int:
        return len(self.blob) // 100 + len(self.lines) + len(self.files)


@pytest.mark.parametrize("is_sole", [False, True], ids=["machines", "state_machine"])
async def test_large_change_fails_without_effect_and_a_large_instance_takes_small_ones(is_sole, monkeypatch):
    monkeypatch.setattr(journal, "CHANGE_BYTES_MAX", LIMIT)
    options = {"state_machine": Archive} if is_sole else {"machines": [Archive]}
    async with aegis.LocalCluster(1, **options) as cluster:
        archive = cluster.client().machine(Archive)
        for done, part in enumerate(["blob", "lines", "items", "dict"], 1):
            for _ in range(4):
                await archive.grow(part, 50)

            with pytest.raises(aegis.CommandFailed, match="the limit is 10,000: divide the work"):
                await archive.grow(part, 150)

            await archive.grow(part, 1)
            assert await archive.count() == 201 * done
