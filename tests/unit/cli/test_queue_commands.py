"""`aegis queue` lists queues, shows and cancels jobs, and shows, retries and purges dead letters."""

import io
import sys
from types import SimpleNamespace
from typing import Any

import pytest

from aegis_replication import sync
from tests.support import variants


def add_dead_letter(db: sync.Client, id: str, value: bytes = b"v", error: str = "refused", **options: Any) -> None:
    queue = db.queue("mail", bytes, attempts=1, **options)
    queue.put(value, id=id)
    with queue.get():
        raise ConnectionError(error)


def dead_ids(aegis: Any, *words: str) -> list[str]:
    return sorted(row["id"] for row in aegis("queue", "dead", "mail", "-o", "json", *words).json)


@pytest.mark.long
@pytest.mark.parametrize("served", [None, 4], indirect=True)
def test_list_counts_the_waiting_claimed_and_dead_jobs_of_each_queue(aegis: Any, served: sync.Client) -> None:
    assert aegis("queue", "list", "-o", "json").json == []
    add_dead_letter(served, "a")
    mail = served.queue("mail", bytes, visibility=3600)
    for _ in range(5):
        mail.put(b"v")
    assert all([mail.get(), mail.get()])
    served.queue("reports", int).put(1)

    rows, table = aegis("queue", "list", "-o", "json").json, aegis("queue").out

    assert all(row.pop("oldest_age_s") >= 0 for row in rows)
    assert [(row.pop("longest_claim_s"), row.pop("exact")) for row in rows] == [(None, True)] * 2
    assert rows == [
        {"queue": "mail", "waiting": 3, "claimed": 2, "dead": 1},
        {"queue": "reports", "waiting": 1, "claimed": 0, "dead": 0},
    ]
    assert table.splitlines()[1].split()[:4] == ["mail", "3", "2", "1"]


@pytest.mark.long
def test_dead_escapes_and_shortens_in_a_table_but_not_in_json(aegis: Any, served: sync.Client) -> None:
    error = "\x1b[2J\n[bold]" + "x" * 200
    add_dead_letter(served, "a\x1b", b"\xff\x1b", error, codec=SimpleNamespace(encode=bytes, decode=bytes))

    table, [row] = aegis("queue", "dead", "mail").out, aegis("queue", "dead", "mail", "-o", "json").json

    assert (len(table.splitlines()), "\x1b" in table, "[bold]" in table, "x…" in table) == (2, False, True, True)
    assert row == {"id": "a\x1b", "attempts": 1, "error": f"ConnectionError: {error}", "value_base64": "/xs="}


def test_dead_shows_a_string_that_is_valid_base64_as_stored(aegis: Any, served: sync.Client) -> None:
    queue = served.queue("mail", str, attempts=1)
    queue.put("mail")
    queue.get().retry()

    assert aegis("queue", "dead", "mail", "-o", "json").json[0]["value"] == '"mail"'


@pytest.mark.long
def test_retry_requeues_one_dead_letter_or_all(aegis: Any, served: sync.Client) -> None:
    for id in "abc":
        add_dead_letter(served, id)

    one = aegis("queue", "retry", "mail", "--id", "b", "-o", "json")

    assert (one.json, dead_ids(aegis)) == ({"queue": "mail", "retried_jobs": 1}, ["a", "c"])
    job = served.queue("mail", bytes).get()
    assert (job.id, job.value, job.attempt) == ("b", b"v", 1)
    assert aegis("queue", "retry", "mail") == (0, "", "aegis: retried 2 dead letters of queue 'mail'\n")
    assert served.queue("mail", bytes).stats().waiting == 2


@pytest.mark.long
def test_purge_deletes_only_dead_letters_and_only_after_confirmation(
    aegis: Any, served: sync.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    for id in "abc":
        add_dead_letter(served, id)
    served.queue("mail", bytes).put(b"waiting")
    monkeypatch.setattr(sys, "stdin", io.StringIO("no\nmail\n"))

    assert "add --yes" in aegis("queue", "purge", "mail").err
    monkeypatch.setattr(sys.stdin, "isatty", lambda: True)
    assert (aegis("queue", "purge", "mail").code, dead_ids(aegis)) == (2, ["a", "b", "c"])
    assert (aegis("queue", "purge", "mail", "--id", "a").code, dead_ids(aegis)) == (0, ["b", "c"])
    assert aegis("queue", "purge", "mail", "--yes", "-o", "json").json == {"queue": "mail", "purged_jobs": 2}

    stats = served.queue("mail", bytes).stats()
    assert (stats.waiting, stats.dead) == (1, 0)


@variants.quick("words0")
@pytest.mark.parametrize("words", [("retry",), ("purge", "--yes")])
def test_unknown_or_empty_id_changes_nothing(aegis: Any, served: sync.Client, words: tuple[str, ...]) -> None:
    add_dead_letter(served, "ab")

    unknown, empty = (aegis("queue", *words, "mail", "--id", id) for id in ("a", ""))

    assert (unknown.code, empty.code, dead_ids(aegis)) == (4, 2, ["ab"])
    assert "has no dead letter 'a'" in unknown.err


@pytest.mark.long
def test_root_selects_the_queues_under_another_prefix(aegis: Any, served: sync.Client) -> None:
    root = ("--root", "shop/queues")
    for id in "ab":
        add_dead_letter(served, id, root="shop/queues")

    assert (aegis("queue", "-o", "json").json, dead_ids(aegis), dead_ids(aegis, *root)) == ([], [], ["a", "b"])
    assert aegis("queue", "retry", "mail", "--id", "a", *root).code == 0
    assert aegis("queue", "purge", "mail", "--yes", *root).code == 0
    assert [(row["waiting"], row["dead"]) for row in aegis("queue", "-o", "json", *root).json] == [(1, 0)]


@pytest.mark.long
def test_read_role_inspects_queues_but_cannot_change_them(
    aegis: Any, served: sync.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    add_dead_letter(served, "a")
    served.add_user("root", "admin")
    monkeypatch.setenv("AEGIS_TOKEN", served.add_user("viewer", "read", prefix="queues/"))

    assert (aegis("queue", "retry", "mail").code, aegis("queue", "purge", "mail", "--yes").code) == (8, 8)
    assert (aegis("queue", "-o", "json").json[0]["dead"], dead_ids(aegis)) == (1, ["a"])


def test_jobs_lists_by_state_and_continues_at_its_cursor(aegis: Any, served: sync.Client) -> None:
    mail = served.queue("mail", str, visibility=3600)
    for id in "abc":
        mail.put(id, id=id)
    mail.get()

    first = aegis("queue", "jobs", "mail", "--limit", "2", "-o", "json")
    cursor = first.err.partition("--cursor ")[2].partition(",")[0]
    rest = aegis("queue", "jobs", "mail", "--cursor", cursor, "-o", "json")

    assert [(row["id"], row["state"]) for row in first.json] == [("a", "claimed"), ("b", "waiting")]
    assert ([row["value"] for row in rest.json], rest.err) == (['"c"'], "")
    table = aegis("queue", "jobs", "mail", "--state", "claimed").out
    assert [line.split()[:3] for line in table.splitlines()[1:]] == [["a", "claimed", "1"]]
    assert [aegis("queue", "jobs", "mail", *bad).code for bad in (("--cursor", "x"), ("--limit", "0"))] == [2, 2]


def test_show_and_cancel_address_one_job(aegis: Any, served: sync.Client) -> None:
    add_dead_letter(served, "dead")
    id = served.queue("mail", int).put(7, delay=3600)

    shown = aegis("queue", "show", "mail", id, "-o", "json").json

    assert (shown["state"], shown["value"], shown["claimed_for_s"]) == ("delayed", "7", None)
    assert "ConnectionError: refused" in aegis("queue", "show", "mail", "dead").out
    assert [aegis("queue", "cancel", "mail", each).code for each in (id, id, "dead")] == [0, 4, 4]
    assert aegis("queue", "show", "mail", id).code == 4


def test_clear_deletes_jobs_only_after_confirmation(aegis: Any, served: sync.Client) -> None:
    add_dead_letter(served, "dead")
    mail = served.queue("mail", bytes)
    mail.put(b"v", id="a")

    assert (aegis("queue", "clear", "mail").code, [each.id for each in mail.jobs()]) == (2, ["a"])
    assert aegis("queue", "clear", "mail", "--yes", "-o", "json").json == {"queue": "mail", "cancelled_jobs": 1}
    assert (mail.list_jobs().items, mail.find("dead").state) == ((), "dead")


def test_list_counts_all_jobs_and_says_if_it_has_not_read_them(
    aegis: Any, served: sync.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("aegis_replication._client.queues.inspection.COUNTED_MAX", 2)
    for number in range(3):
        served.queue("mail", int).put(number)

    bounded, exact = aegis("queue", "-o", "json"), aegis("queue", "--exact", "-o", "json")

    assert [(each.json[0]["waiting"], each.json[0]["exact"]) for each in (bounded, exact)] == [(3, False), (3, True)]
    assert ("add --exact" in bounded.err, exact.err) == (True, "")


@pytest.mark.long
@pytest.mark.parametrize("root", ["queues", "shop/work"])
def test_import_writes_the_hint_of_each_job_and_no_id_without_a_job(
    aegis: Any, served: sync.Client, tmp_path: Any, root: str
) -> None:
    mail = served.queue("mail", str, root=root)
    mail.put("ada", id="a")
    saved = {item.key: item.value for item in served.scan()}
    served.put(f"{root}/{{mail}}/id/ended", bytes(22))
    (file := tmp_path / "keys.jsonl").write_text(aegis("export").out)
    served.delete_range(prefix=root)

    assert aegis("import", str(file)).code == 0
    assert {item.key: item.value for item in served.scan()} == saved
