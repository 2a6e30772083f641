"""The package imports a framework only in that framework's backend."""

from tests.support.projects import Project

FRAMEWORKS = {"asgiref", "django", "flask", "flask_limiter", "limits", "slowapi", "sqlalchemy", "starlette"}


def test_the_package_imports_no_framework(project: Project) -> None:
    modules = "aegis_replication, aegis_replication.sync, aegis_replication.contrib"

    imported = project.run(f"python -c 'import sys, {modules}; print(*sys.modules)'").stdout.split()

    assert "aegis_replication.contrib" in imported
    assert not FRAMEWORKS.intersection(imported)
