"""Dropping the tracebacks of a failed call leaves those of the program around it."""

from aegis_replication._base.tracebacks import drop_tracebacks


def fail_twice():
    try:
        {}["inner"]
    except KeyError:
        raise ValueError("outer") from None


def failed_call():
    try:
        fail_twice()
    except ValueError as error:
        drop_tracebacks(error)
        return error


def test_exception_that_the_caller_is_handling_keeps_its_traceback():
    try:
        divmod(1, 0)
    except ZeroDivisionError as own:
        error = failed_call()

        assert (error.__traceback__, error.__context__.__traceback__) == (None, None)
        assert error.__context__.__context__ is own  # noqa: PT017
        assert own.__traceback__ is not None  # noqa: PT017
