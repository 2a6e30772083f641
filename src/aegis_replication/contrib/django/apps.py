"""The configuration of the Django application."""

from contextlib import suppress
from importlib import import_module

from django.apps import AppConfig
from django.core import checks

from aegis_replication.contrib.django._checks import check_django_version, check_location
from aegis_replication.contrib.django._settings import protect_real_data


class AegisConfig(AppConfig):
    """The application, which has no models. It adds the command `aegis_worker`, and checks the settings."""

    name = "aegis_replication.contrib.django"
    label = "aegis"

    def ready(self) -> None:
        """Register the system checks. Django checks the backends of tasks only if that package has been imported."""
        protect_real_data()  # a module may have got its client before this package was imported
        checks.register(check_location)
        checks.register(check_django_version)
        with suppress(ModuleNotFoundError):  # before Django 6
            import_module("django.tasks")
