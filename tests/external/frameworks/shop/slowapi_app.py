"""A Starlette application that admits 3 requests a day."""

import os

from slowapi import Limiter, _rate_limit_exceeded_handler
from slowapi.errors import RateLimitExceeded
from starlette.applications import Starlette
from starlette.responses import JSONResponse
from starlette.routing import Route

import aegis_replication.contrib.limits  # noqa: F401

limiter = Limiter(lambda: "everyone", storage_uri=os.environ["AEGIS_LOCATION"])


@limiter.limit("3/day")
async def home(request):
    return JSONResponse({})


app = Starlette(routes=[Route("/", home)], exception_handlers={RateLimitExceeded: _rate_limit_exceeded_handler})
app.state.limiter = limiter
