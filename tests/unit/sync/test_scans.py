"""A blocking scan fetches a page only when its caller needs it, as an async scan does."""

import pytest

from aegis_replication import sync
from tests.support import variants


@pytest.fixture(params=[None, 3], ids=["one group", "shards"])
def db(request):
    with sync.open(shards=request.param, timeout=60) as db:
        batch = db.batch()
        for number in range(600):
            batch.put(f"jobs/{number:03d}", str(number))
        batch.commit()
        yield db


@variants.quick("shards-False")
@pytest.mark.parametrize("reverse", [False, True])
def test_transaction_depends_only_on_the_pages_that_it_has_reached(db, reverse):
    jobs = db.collection("jobs/", int)

    with db.transaction() as tx:
        first = next(jobs.within(tx).scan(limit=1, reverse=reverse))
        jobs.within(tx).delete(first.key)
        jobs.put("400" if reverse else "200", -1)

    assert (first.value, jobs.get(first.key)) == (599 if reverse else 0, None)


@pytest.mark.long
@pytest.mark.parametrize("limit", [1, 7, 100])
def test_scan_sees_a_write_to_a_later_page(db, limit):
    jobs = db.collection("jobs/", int)
    scan = jobs.scan(limit=limit)
    next(scan)

    jobs.put("250", -1)

    assert [entry.value for entry in scan] == [*range(1, 250), -1, *range(251, 600)]


@pytest.mark.long
def test_scan_yields_the_entries_before_one_that_cannot_be_decoded(db):
    db.put("jobs/003", "not a number")
    scan = db.collection("jobs/", int).scan()

    assert [next(scan).value for _ in range(3)] == [0, 1, 2]
    with pytest.raises(sync.InvalidValue, match="003"):
        next(scan)
