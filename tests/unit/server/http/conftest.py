"""Skip the tests of the HTTP port unless the `http` extra is installed."""

import pytest

pytest.importorskip("h11", reason="the extra http is not installed")
pytest.importorskip("prometheus_client", reason="the extra http is not installed")
