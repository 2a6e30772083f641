"""FieldError, which locates a problem within a value, and its conversion from the errors of msgspec and pydantic."""

import re
from typing import Any, Final

# A ValidationError of msgspec has no attributes: only its text names the field.
_LOCATION: Final = re.compile(r" - at (?:`key` in )?`\$\.?([^`]*)`")
_NAMED_FIELD: Final = re.compile(r"Object (?:missing required|contains unknown) field `(.*)`")


class FieldError(ValueError):
    """A value doesn't match its type. `field` is a path such as "lines[0].price", or "" for the whole value."""

    def __init__(self, field: str, reason: str) -> None:
        super().__init__(f"{reason} - at `$.{field}`" if field else reason)  # msgspec appends the outer path
        self.field, self.reason = field, reason

    def within(self, *path: str | int) -> FieldError:
        """Return this error as seen from the value that contains its value at `path`."""
        steps = (f"[{step}]" if isinstance(step, int) else step for step in (*path, self.field))
        return type(self)(".".join(filter(None, steps)).replace(".[", "["), self.reason)


def from_msgspec(error: Exception) -> FieldError:
    """Return the FieldError for a ValidationError of msgspec."""
    reason, *paths = _LOCATION.split(str(error))  # the innermost path comes first
    return FieldError("", reason).within(*reversed(paths), *_NAMED_FIELD.findall(reason))


def from_pydantic(error: Any) -> FieldError:
    """Return the FieldError for a ValidationError of pydantic, without the rejected input."""
    problems = error.errors()
    for each in problems:
        if isinstance(inner := each.get("ctx", {}).get("error"), FieldError):
            # Steps with brackets name the member of a union that pydantic tried.
            return inner.within(*(step for step in each["loc"] if "[" not in str(step)))
    return FieldError("", problems[0]["msg"]).within(*problems[0]["loc"])
