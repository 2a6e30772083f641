"""Errors of calls that time out in real time."""

import pytest

from aegis_replication.errors import AegisError


async def timeout_error(call, *texts, kind=AegisError):
    """Return the error of `call(timeout)`, which must be a `kind` that contains `texts`.

    An error names no cause if the timeout ends while a request is in flight, so the call is repeated with more time.
    """
    for doubling in range(8):
        with pytest.raises(AegisError) as caught:
            await call(0.2 * 2**doubling)
        if isinstance(caught.value, kind) and all(text in str(caught.value) for text in texts):
            return caught.value
    raise AssertionError(f"expected {kind.__name__} with {texts}, not {caught.value!r}")
