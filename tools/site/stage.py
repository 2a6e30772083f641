"""Collect the sources of the site in one directory: `python tools/site/stage.py DIRECTORY`.

The pages in docs/ are plain Markdown, so that they read well in the repository. This script adds what only the site
needs: the navigation, the API reference, the blocking form of each example, and a page for each file outside docs/
that a page links to.
"""

import os
import re
import shutil
import sys
from pathlib import Path

from blocking import with_tabs
from reference import MODULES, generated_pages, homes

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
IMAGES = (".png", ".svg")
LINK = re.compile(r"^```.*?^```|\]\((?P<path>[^)#:\s]+)(?P<anchor>#[^)\s]*)?\)", re.MULTILINE | re.DOTALL)
# The site replaces these two with its own pages of the API, which have other anchors.
API, LIBRARIES = DOCS / "reference" / "api.md", DOCS / "reference" / "api-libraries.md"


def stage(target: Path) -> None:
    """Replace the contents of `target` with the sources of the site."""
    shutil.rmtree(target, ignore_errors=True)
    files = {Path(path): text.encode() for path, text in generated_pages().items()}
    pending = sorted({*DOCS.rglob("*.md")} - {LIBRARIES})
    while pending:
        source = pending.pop()
        if site_path(source) not in files:
            files[site_path(source)] = (
                source.read_bytes() if source.suffix in IMAGES else page(source, pending).encode()
            )
    for path, content in files.items():
        (target / path).parent.mkdir(parents=True, exist_ok=True)
        (target / path).write_bytes(content)


def site_path(source: Path) -> Path:
    """Return where a file or directory of the repository appears in the site."""
    if source.is_relative_to(DOCS):
        return source.relative_to(DOCS)
    path = Path("repository", *(part.lstrip(".") for part in source.relative_to(ROOT).parts))
    return path if path.suffix in (".md", *IMAGES) else path.with_name(f"{path.name}.md")


def page(source: Path, linked: list[Path]) -> str:
    """Return the page for `source` with its links adapted to the site, and append their targets to `linked`."""

    def adapt(link: re.Match[str]) -> str:
        if link["path"] is None:  # a code block
            return link[0]
        target = (source if source.is_dir() else source.parent).joinpath(link["path"]).resolve()
        if not target.exists():
            sys.exit(f"{source.relative_to(ROOT)}: the link to {link['path']} is broken")
        anchor = link["anchor"] or ""
        target = API if target == LIBRARIES else target
        if target == API and anchor:
            return f"]({_api_target(anchor, source)})"
        linked.append(target)
        return f"]({os.path.relpath(site_path(target), site_path(source).parent)}{anchor})"

    name = source.relative_to(ROOT).as_posix()
    if source.is_dir():
        children = [each for each in sorted(source.iterdir()) if not each.name.startswith((".", "__"))]
        text = LINK.sub(adapt, f"# {name}/\n\n" + "".join(map(_listed, children)))
    elif source.suffix == ".md":
        text = LINK.sub(adapt, with_tabs(source.read_text(encoding="utf-8")))
    else:
        language = {".py": "python", ".toml": "toml"}.get(source.suffix, "text")
        text = f"# {name}\n\n`````{language}\n{source.read_text(encoding='utf-8')}\n`````\n"
    if source == DOCS / "index.md":
        return with_navigation(re.sub(r"- \[Python API of the libraries.*\n", "", text))
    if source.is_relative_to(DOCS):
        return text
    return f"---\norphan: true\nnosearch: true\n---\n{text}"


def with_navigation(index: str) -> str:
    """Append a part of the sidebar for each section of the index, with the pages that the section lists."""
    for caption, section in re.findall(r"^## (.+?)\n(.*?)(?=^## |\Z)", index, re.MULTILINE | re.DOTALL):
        entries = "".join(
            f"{title} <{path}>\n" for title, path in re.findall(r"^- \[(.+?)\]\((.+?)\.md\)", section, re.MULTILINE)
        )
        index += f"\n```{{toctree}}\n:hidden:\n:caption: {caption}\n\n{entries}```\n"
    return index


def _api_target(anchor: str, source: Path) -> str:
    """Return the site's link target for the module, class or function that has `anchor` in the Markdown reference."""
    for name in (*MODULES, *homes().values()):
        if anchor == "#" + "".join(name.lower().split(".")[1:]):
            return f"/reference/api/{name}.rst" if name in MODULES else f"#{name}"
    sys.exit(f"{source.relative_to(ROOT)}: {anchor} is no module, class or function of the API reference")


def _listed(path: Path) -> str:
    """Return a line of a directory's page. Only examples are linked, which keeps the site small."""
    return f"- [`{path.name}`]({path.name})\n" if path.parent.name == "examples" else f"- `{path.name}`\n"


if __name__ == "__main__":
    stage(Path(sys.argv[1]))
