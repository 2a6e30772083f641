"""The Sphinx configuration of the manual. `make site` builds the pages that stage.py has collected."""

import builtins
import functools
import gc
import re
import sys
import textwrap
from pathlib import Path
from typing import Any

from docutils import nodes
from markdown_it import MarkdownIt
from sphinx import addnodes
from sphinx.application import Sphinx

import aegis_replication

sys.path.insert(0, str(Path(__file__).parent))
import reference

project = "aegis-replication"
release = aegis_replication.__version__
extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx_inline_tabs"]

myst_heading_anchors = 4  # the same anchors as on GitHub
smartquotes = False  # `--flag` must not become a dash
highlight_language = "text"
suppress_warnings = ["misc.highlighting_failure"]  # a block in an unknown language is shown as plain text

autodoc_member_order = "bysource"
add_module_names = False
maximum_signature_line_length = 90
python_use_unqualified_type_names = True
toc_object_entries_show_parents = "hide"

html_theme = "furo"
html_title = f"{project} {release}"
html_copy_source = False
html_show_copyright = False

gc.set_threshold(200_000, 10, 10)  # a build keeps most of its objects

_MARKDOWN = MarkdownIt("commonmark", {"html": False}).enable("table")
# Code blocks, links and tags match first, so that the names in them stay as they are.
_ERROR_NAME = re.compile(rf"<pre>.*?</pre>|<a .*?</a>|<[^>]*>|\b({'|'.join(reference.error_links())})\b", re.DOTALL)


def render_docstring(_app: Sphinx, _what: str, _name: str, _object: Any, _options: Any, lines: list[str]) -> None:
    """Render a docstring as Markdown, because autodoc would read it as reStructuredText."""
    if html := _MARKDOWN.render("\n".join(lines)):
        html = _ERROR_NAME.sub(_link_error, html)
        html = html.replace("<pre><code", '<div class="highlight"><pre><code').replace("</pre>", "</pre></div>")
        html = re.sub("(?<!<pre>)<code>", '<code class="literal">', html)  # the theme styles these classes
        lines[:] = [".. raw:: html", "", *textwrap.indent(html, "   ").splitlines(), ""]


def _link_error(match: re.Match[str]) -> str:
    return f'<a href="{reference.error_links()[match[1]]}">{match[1]}</a>' if match[1] else match[0]


def hide_internal_constructor(_app: Sphinx, what: str, _name: str, value: Any, *_: Any) -> tuple[str, str] | None:
    """Omit the parameters of a class that programs don't construct."""
    return ("", "") if what == "class" and reference.has_internal_constructor(value) else None


def hide_internal_member(_app: Sphinx, _what: str, _name: str, value: Any, *_: Any) -> bool | None:
    """Omit a member that has a public name, but only serves the package."""
    return reference.is_internal(value) or None


def skip_search_for_standard_types(_app: Sphinx, tree: nodes.document) -> None:
    """Keep Sphinx from searching all documented names for each `str` or `typing.Any` in a signature."""
    for link in tree.findall(addnodes.pending_xref):
        module, _, name = link["reftarget"].partition(".")
        if module in (sys.stdlib_module_names if name else vars(builtins)):
            link.attributes.pop("refspecific", None)


def sidebar_from_titles(app: Sphinx, _page: str, _template: str, context: dict[str, Any], _tree: Any) -> None:
    """Build the sidebar from the pages' titles alone.

    Otherwise Sphinx copies the contents of all pages, with every method of the API, for the sidebar of each page.
    """
    toctree = context["toctree"]

    def toctree_of_titles(**options: Any) -> str:
        contents, app.env.tocs = app.env.tocs, _titles(app)
        try:
            return toctree(**options)
        finally:
            app.env.tocs = contents

    context["toctree"] = toctree_of_titles


@functools.cache
def _titles(app: Sphinx) -> dict[str, nodes.bullet_list]:
    """Return each page's table of contents without its sections, unless the page has subpages."""
    titles = {page: contents.deepcopy() for page, contents in app.env.tocs.items()}
    for contents in titles.values():
        if contents.next_node(addnodes.toctree) is None:
            for title in contents.children:
                del title[1:]
    return titles


def setup(app: Sphinx) -> None:
    """Register this file's hooks."""
    app.connect("doctree-read", skip_search_for_standard_types)
    app.connect("html-page-context", sidebar_from_titles, priority=400)  # before the theme's hook
    app.connect("autodoc-process-docstring", render_docstring)
    app.connect("autodoc-process-signature", hide_internal_constructor)
    app.connect("autodoc-skip-member", hide_internal_member)
