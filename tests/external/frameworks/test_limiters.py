"""Flask-Limiter and slowapi under gunicorn."""

from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from tests.external.frameworks.serving import Browser, start_gunicorn
from tests.support.projects import Project
from tests.support.waiting import until

STRATEGIES = "fixed-window", "moving-window", "sliding-window-counter"


def statuses_from_four_workers(address: str, path: str) -> Counter[int]:
    """Send concurrent requests until each of four workers has answered one, and count their statuses."""
    replies = []

    def send() -> bool:
        replies.extend(pool.map(Browser(address).get, [path] * 80))
        return len({body["pid"] for _, body in replies if body}) >= 4

    with ThreadPoolExecutor(8) as pool:
        until("four workers have answered", send)
    return Counter(status for status, _ in replies)


def test_flask_limiter_admits_exactly_its_limit_across_workers(project: Project) -> None:
    statuses = partial(statuses_from_four_workers, start_gunicorn(project, "--workers 4 flask_app:app")[1])
    statuses("/")  # so that all workers compete from the first hit on

    counts = {strategy: statuses(f"/{strategy}/") for strategy in STRATEGIES}

    assert counts == {strategy: {200: 40, 429: counts[strategy].total() - 40} for strategy in STRATEGIES}


def test_two_servers_with_slowapi_share_a_limit(project: Project) -> None:
    servers = [Browser(start_gunicorn(project, "--worker-class asgi slowapi_app:app")[1]) for _ in range(2)]

    assert [server.get("/")[0] for server in servers * 3] == [200, 200, 200, 429, 429, 429]
