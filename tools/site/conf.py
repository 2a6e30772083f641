"""The Sphinx configuration of the manual. `make site` builds the pages that stage.py has collected."""

import re
import textwrap
from typing import Any

from markdown_it import MarkdownIt
from sphinx.application import Sphinx

import aegis_replication

project = "aegis-replication"
release = aegis_replication.__version__
extensions = ["myst_parser", "sphinx.ext.autodoc"]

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

_MARKDOWN = MarkdownIt("commonmark", {"html": False}).enable("table")


def render_docstring(_app: Sphinx, _what: str, _name: str, _object: Any, _options: Any, lines: list[str]) -> None:
    """Render a docstring as Markdown, because autodoc would read it as reStructuredText."""
    if html := _MARKDOWN.render("\n".join(lines)):
        html = html.replace("<pre><code", '<div class="highlight"><pre><code').replace("</pre>", "</pre></div>")
        html = re.sub("(?<!<pre>)<code>", '<code class="literal">', html)  # the theme styles these classes
        lines[:] = [".. raw:: html", "", *textwrap.indent(html, "   ").splitlines(), ""]


def setup(app: Sphinx) -> None:
    """Register this file's hook."""
    app.connect("autodoc-process-docstring", render_docstring)
