"""Freeing the frames of an exception that has been turned into a result."""

from traceback import walk_stack
from types import FrameType


def drop_tracebacks(error: BaseException | None) -> None:
    """Remove the tracebacks of `error` and of the exceptions that have led to it within the same call.

    A frame that names its exception is in a cycle with it, which keeps the data of all its frames until a collection.
    The collector counts objects, not bytes, so that can take gigabytes.
    """
    waiting, seen, catcher = [error], set[int](), _catcher_of(error)
    while waiting:
        if (each := waiting.pop()) is not None and id(each) not in seen:
            seen.add(id(each))
            if each is not error and _is_caller(_catcher_of(each), catcher):
                continue  # an embedded node runs within the program's own `except` block
            BaseException.with_traceback(each, None)  # a frozen dataclass would refuse an assignment
            waiting += each.__cause__, each.__context__
            if isinstance(each, BaseExceptionGroup):
                waiting += each.exceptions


def _catcher_of(error: BaseException | None) -> FrameType | None:
    """Return the frame that has caught `error`, or None if it wasn't raised."""
    return error.__traceback__.tb_frame if error is not None and error.__traceback__ is not None else None


def _is_caller(frame: FrameType | None, callee: FrameType | None) -> bool:
    """Return whether `frame` has called `callee`, directly or not."""
    outer = None if callee is None else callee.f_back
    return outer is not None and any(each is frame for each, _ in walk_stack(outer))
