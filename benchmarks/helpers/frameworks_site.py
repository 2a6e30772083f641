"""The Django project of frameworks.py: its settings, views and task. The variables BENCH_* choose the storage."""

import os
import time
from pathlib import Path
from random import Random

from django.http import HttpRequest, HttpResponse
from django.urls import path
from limits import parse
from limits.storage import storage_from_string
from limits.strategies import STRATEGIES

import aegis_replication.contrib.limits  # noqa: F401

DIRECTORY, URL = Path(os.environ["BENCH_DIRECTORY"]), os.environ["BENCH_URL"]
SYSTEM, _, PRAGMAS = URL.partition(":")

SECRET_KEY = "only for the benchmark"
ALLOWED_HOSTS = ["*"]
ROOT_URLCONF = __name__
MIDDLEWARE = ["django.contrib.sessions.middleware.SessionMiddleware"]
if SYSTEM == "aegis":
    AEGIS_LOCATION = URL
    INSTALLED_APPS = ["aegis_replication.contrib.django"]
    SESSION_ENGINE = "aegis_replication.contrib.django.sessions"
    TASKS = {"default": {"BACKEND": "aegis_replication.contrib.django.tasks.Backend"}}
elif SYSTEM == "redis":
    CACHES = {"default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": URL}}
    SESSION_ENGINE = "django.contrib.sessions.backends.cache"
else:
    INSTALLED_APPS = ["django.contrib.sessions", "django_tasks_db"]
    TASKS = {"default": {"BACKEND": "django_tasks_db.DatabaseBackend"}}
    DATABASES = {
        "default": {
            "ENGINE": "django.db.backends.sqlite3",
            "NAME": DIRECTORY / "db.sqlite3",
            "CONN_MAX_AGE": None,
            "OPTIONS": {"timeout": 300, "transaction_mode": "IMMEDIATE", "init_command": PRAGMAS},
        }
    }

LIMIT = parse("1000000/hour")
limiters, random = {}, Random()


def visit(request: HttpRequest) -> HttpResponse:
    """Count a visit in the session."""
    request.session["visits"] = request.session.get("visits", 0) + 1
    return HttpResponse()


def hit(request: HttpRequest, strategy: str) -> HttpResponse:
    """Count a hit for one of 1,000 callers."""
    if strategy not in limiters:
        limiters[strategy] = STRATEGIES[strategy](storage_from_string(URL))
    return HttpResponse(status=200 if limiters[strategy].hit(LIMIT, strategy, str(random.randrange(1000))) else 429)


def enqueue(request: HttpRequest) -> HttpResponse:
    """Enqueue a task that records how long it has waited."""
    from helpers.frameworks_tasks import record_start  # a task needs the settings, which this module is still defining

    record_start.enqueue(time.monotonic())
    return HttpResponse()


urlpatterns = [path("session", visit), path("enqueue", enqueue), path("<strategy>", hit)]
