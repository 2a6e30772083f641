"""Freeing the frames of an exception that has been turned into a result."""


def drop_tracebacks(error: BaseException | None) -> None:
    """Remove the tracebacks of `error` and of the exceptions that have led to it.

    A frame that names its exception is in a cycle with it, which keeps the data of all its frames until a collection.
    The collector counts objects, not bytes, so that can take gigabytes.
    """
    waiting, seen = [error], set[int]()
    while waiting:
        if (each := waiting.pop()) is not None and id(each) not in seen:
            seen.add(id(each))
            BaseException.with_traceback(each, None)  # a frozen dataclass would refuse an assignment
            waiting += each.__cause__, each.__context__
            if isinstance(each, BaseExceptionGroup):
                waiting += each.exceptions
