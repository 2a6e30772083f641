"""Reads a program's signatures and annotations, which may use names that are defined only for type checkers.

Annotations are evaluated when they are read, which by default raises NameError for such a name.
"""

import inspect
from annotationlib import Format, get_annotations
from typing import Any


def signature_of(function: Any, *, follow_wrapped: bool = True) -> inspect.Signature:
    """Return the signature of `function`, in which an undefined name is a forward reference."""
    return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF)


def annotations_of(cls: type) -> dict[str, Any]:
    """Return the annotations of `cls` itself, in which an undefined name is a forward reference."""
    return get_annotations(cls, format=Format.FORWARDREF)
