"""Set the number of examples for each law."""

import os

from hypothesis import HealthCheck, settings

# `--hypothesis-profile=laws`; without it the profile of tests/conftest.py.
settings.register_profile(
    "laws",
    settings.get_profile("default"),
    deadline=None,
    print_blob=True,
    max_examples=int(os.environ.get("LAW_EXAMPLES", "10000")),
    suppress_health_check=[HealthCheck.too_slow],
)
