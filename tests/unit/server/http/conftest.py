"""What do the tests of the HTTP port need? The packages of the extra `http`."""

import pytest

pytest.importorskip("h11", reason="the extra http is not installed")
pytest.importorskip("prometheus_client", reason="the extra http is not installed")
