"""The command `aegis completion`: shell completion scripts."""

from typing import Literal

from cyclopts import App

from aegis_replication.cli.main import make_app
from aegis_replication.cli.options import examples
from aegis_replication.cli.output import print_bytes

app = App(
    name="completion",
    help_epilogue=examples(
        "source <(aegis completion bash)", "aegis completion fish > ~/.config/fish/completions/aegis.fish"
    ),
)


@app.default
def completion(shell: Literal["bash", "zsh", "fish"], /) -> None:
    """Print a script that enables tab completion of `aegis` in SHELL.

    Parameters
    ----------
    shell
        The shell to generate the script for.
    """
    print_bytes(make_app().generate_completion(shell=shell).encode())
