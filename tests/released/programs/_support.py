"""Shared code. To run a script on an earlier release: `git archive COMMIT src`, and put that `src` on PYTHONPATH."""

import logging
import os
import subprocess
import sys
import textwrap


def check(expected, function, *, or_warning=None):
    """Exit with 0 if `function` returns `expected`, or if the package logs a warning that contains `or_warning`."""
    warnings = []
    handler = logging.Handler(logging.WARNING)
    handler.emit = lambda record: warnings.append(record.getMessage())
    logging.getLogger("aegis").addHandler(handler)
    try:
        seen = function()
    except Exception as error:
        seen = f"{type(error).__name__}: {error}"
    is_warned = bool(or_warning) and any(or_warning in each for each in warnings)
    print(f"expected {expected!r}, saw {seen!r:.260}" + ", with a warning" * is_warned)
    sys.exit(0 if seen == expected or is_warned else 1)


def write(folder, **modules):
    for name, text in modules.items():
        with open(os.path.join(folder, f"{name}.py"), "w") as file:
            file.write(textwrap.dedent(text))


def python(folder, *words, **variables):
    """Run Python in `folder`, and return its last line."""
    paths = [os.path.abspath(each) for each in os.environ.get("PYTHONPATH", "").split(os.pathsep) if each]
    variables = os.environ | {"PYTHONPATH": os.pathsep.join(paths)} | variables
    done = subprocess.run(
        [sys.executable, *words], cwd=folder, env=variables, capture_output=True, text=True, timeout=90
    )
    lines = (done.stderr if done.returncode else done.stdout).strip().splitlines()
    return lines[-1] if lines else ""
