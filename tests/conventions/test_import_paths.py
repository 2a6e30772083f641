"""The docs and examples show only public import paths."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]


def paths_in(*patterns):
    """Return each dotted path below the package that the files name, with its file."""
    files = [file for pattern in patterns for file in ROOT.glob(pattern)]
    texts = {file: file.read_text(encoding="utf-8").replace(" import ", ".") for file in files}
    return [(path, file) for file in files for path in re.findall(r"aegis_replication\.([\w.]+)", texts[file])]


def test_docs_and_examples_show_no_internal_path():
    shown = paths_in("README.md", "docs/**/*.md", "examples/*.py")

    assert [(path, file) for path, file in shown if re.search(r"\b_[a-z]", path)] == []
