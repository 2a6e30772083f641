"""Check that all that the previous release's user docs show still exists: `make documented-names`.

Only names are checked, not behaviour. An item that is gone needs a line in `removed.txt`, with its upgrade step.
"""

import io
import json
import os
import re
import subprocess
import sys
import tarfile
import tempfile
from collections import Counter
from pathlib import Path

from shown import items_of

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
# The previous release keeps the last two pages outside its internals.
NOT_FOR_USERS = ("src/", "docs/internals/", "docs/architecture", "docs/data-files")


def main() -> int:
    """Print each difference from `removed.txt`, and return the exit code."""
    releases = (ROOT / "docs/internals/data-files.md").read_text("utf-8")
    version, commit = re.findall(r"^\| ([\d.]+), commit `(\w+)`", releases, flags=re.MULTILINE)[0]
    command = ["git", "archive", commit, "README.md", "docs", "src"]
    archive = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, check=True).stdout
    with tempfile.TemporaryDirectory() as release, tarfile.open(fileobj=io.BytesIO(archive)) as files:
        files.extractall(release, filter="data")
        pages = documented(Path(release))
    removed = listed((HERE / "removed.txt").read_text("utf-8"))
    problems = compare(pages, present_in(ROOT / "src", list(pages)), removed)
    counts = ", ".join(f"{count} {kind}s" for kind, count in Counter(item.split()[0] for item in pages).items())
    print(*problems, f"The docs of {version} show {counts}; {len(removed)} are removed on purpose.", sep="\n")
    return 1 if problems else 0


def documented(release: Path) -> dict[str, str]:
    """Return each item that a release both shows and has, with the first page that shows it."""
    pages: dict[str, str] = {}
    for path in sorted(release.rglob("*.md")):
        if not (page := path.relative_to(release).as_posix()).startswith(NOT_FOR_USERS):
            for item in items_of(path.read_text("utf-8"), is_api_reference=path.name.startswith("api")):
                pages.setdefault(item, page)
    return {item: pages[item] for item in present_in(release / "src", sorted(pages))}


def present_in(source: Path, items: list[str]) -> list[str]:
    """Return those of `items` that the package in `source` has."""
    command = [sys.executable, "-W", "ignore", str(HERE / "present.py")]
    environment = {**os.environ, "PYTHONPATH": str(source)}
    return json.loads(subprocess.check_output(command, input=json.dumps(items), env=environment, text=True))


def listed(text: str) -> dict[str, str]:
    """Return the upgrade step of each item in the text of `removed.txt`."""
    lines = (line.partition("  ") for line in text.splitlines() if line and not line.startswith("#"))
    return {item: step.strip() for item, _, step in lines}


def compare(pages: dict[str, str], present: list[str], removed: dict[str, str]) -> list[str]:
    """Return a message for each lost item that has no upgrade step, and for each listed item that isn't lost."""
    lost = pages.keys() - present
    return [
        *(
            f"{item} ({pages[item]}) is gone: restore it, or give its upgrade step in removed.txt and the changelog"
            for item in sorted(lost)
            if not removed.get(item)
        ),
        *(f"{item} isn't a lost item: delete its line in removed.txt" for item in sorted(removed.keys() - lost)),
    ]


if __name__ == "__main__":
    sys.exit(main())
