"""A Flask application for each strategy, under the strategy's name. Each admits 40 requests a day."""

import os

from flask import Flask
from flask_limiter import Limiter
from werkzeug.middleware.dispatcher import DispatcherMiddleware

import aegis_replication.contrib.limits  # noqa: F401


def answer(error=None):
    return {"pid": os.getpid()}, 200 if error is None else 429


def limited(strategy):
    app = Flask(strategy)
    app.get("/")(answer)
    app.register_error_handler(429, answer)
    uri = os.environ["AEGIS_LOCATION"]
    Limiter(lambda: strategy, app=app, default_limits=["40/day"], strategy=strategy, storage_uri=uri)
    return app


unlimited = Flask(__name__)
unlimited.get("/")(answer)
strategies = "fixed-window", "moving-window", "sliding-window-counter"
app = DispatcherMiddleware(unlimited, {f"/{strategy}": limited(strategy) for strategy in strategies})
