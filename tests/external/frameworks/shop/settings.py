"""The settings of the Django project, which has no SQL database."""

import os

SECRET_KEY = "for tests"
ALLOWED_HOSTS = ["127.0.0.1"]
ROOT_URLCONF = "urls"
MIDDLEWARE = ["django.contrib.sessions.middleware.SessionMiddleware"]
# Without DEBUG, Django would only mail the traceback of a failed request.
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"log": {"class": "logging.StreamHandler"}},
    "root": {"handlers": ["log"]},
}

INSTALLED_APPS = ["aegis_replication.contrib.django"]
SESSION_ENGINE = "aegis_replication.contrib.django.sessions"
TASKS = {"default": {"BACKEND": "aegis_replication.contrib.django.tasks.Backend", "OPTIONS": {"visibility": 6}}}
AEGIS_LOCATION = os.environ["AEGIS_LOCATION"]
