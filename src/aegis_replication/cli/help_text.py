"""The help texts of commands, with paragraphs that fill the terminal's width."""

from typing import Any


class HelpText:
    """cyclopts' own layout, in which a line break within a paragraph of a docstring counts as a space.

    cyclopts.help and rich are imported when a help text is printed: other commands start faster without them.
    """

    def __call__(self, console: Any, options: Any, panel: Any) -> None:
        """Print a panel of arguments, options or commands."""
        from cyclopts.help import DefaultFormatter

        for entry in panel.entries:
            _join_lines(entry.description)
        DefaultFormatter()(console, options, panel)

    def render_usage(self, console: Any, options: Any, usage: Any) -> None:
        """Print the usage line."""
        from cyclopts.help import DefaultFormatter

        DefaultFormatter().render_usage(console, options, usage)

    def render_description(self, console: Any, options: Any, description: Any) -> None:
        """Print what the command does."""
        from cyclopts.help import DefaultFormatter

        _join_lines(description)
        DefaultFormatter().render_description(console, options, description)


def _join_lines(description: Any) -> None:
    from rich.text import Text

    text = getattr(description, "primary_renderable", None)
    if isinstance(text, Text):
        text.plain = "\n\n".join(" ".join(paragraph.split()) for paragraph in text.plain.split("\n\n"))
