"""The command `aegis completion`: shell completion scripts."""

from typing import Literal

from aegis_replication.cli.main import make_app
from aegis_replication.cli.options import make_command
from aegis_replication.cli.output import print_bytes

app = make_command(
    "completion", "source <(aegis completion bash)", "aegis completion fish > ~/.config/fish/completions/aegis.fish"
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
