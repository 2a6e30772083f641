"""Turn an error of the argument parser into one line, with a hint at what the user meant."""

from collections.abc import Collection
from difflib import get_close_matches
from typing import Any, Final

# Words that other tools use for the same command. Spelling alone would suggest `get` for `set`.
_SYNONYMS: Final = (
    ("put", "set", "write", "add", "create"),
    ("del", "remove", "revoke", "delete", "rm"),
    ("list", "show", "map", "ls", "scan", "keys"),
    ("get", "read", "cat"),
    ("incr", "inc", "increment"),
    ("start", "run", "serve"),
    ("check", "verify", "validate"),
    ("status", "health", "info"),
    ("node", "member", "members"),
    ("export", "dump"),
    ("import", "load"),
)
# The groups of commands that are often typed without their group.
_COMMAND_GROUPS: Final = {
    "kv": ("put", "get", "del", "cas", "incr", "list"),
    "node": ("start",),
    "auth": ("user", "role"),
}
_SIMILARITY_MIN: Final = 0.7


def usage_text(error: Any) -> str:
    """Return the message of a cyclopts error on one line, and which help to read."""
    chain = " ".join(("aegis", *(getattr(error, "command_chain", None) or ())))
    match type(error).__name__:
        case "UnknownCommandError":
            text = _unknown_command(error)
        case "UnknownOptionError":
            text = _unknown_option(error, takes_text=chain.startswith(("aegis kv ", "aegis shard lookup")))
        case "UnusedCliTokensError":
            words = " ".join(map(repr, error.unused_tokens))
            text = f"{words}: too many arguments: is an option misspelled, or are quotes missing?"
        case _:
            text = " ".join(str(error).split())
    return f"{text} (see `{chain} --help`)"


def _unknown_command(error: Any) -> str:
    """Return the message for a command that doesn't exist."""
    word = error.unused_tokens[0]
    names = [name for name in error.app if not name.startswith("-")]
    known = {name: name for name in names}
    if not error.command_chain:
        known = {name: f"{group} {name}" for group, members in _COMMAND_GROUPS.items() for name in members} | known
    synonyms = (name for row in _SYNONYMS if word.lower() in row for name in row if name in known)
    if meant := next(synonyms, None) or _closest_name(word, known):
        return f"unknown command {word!r}; did you mean {known[meant]}?"
    return f"unknown command {word!r}" + (f": choose from {', '.join(names)}" if error.command_chain else "")


def _unknown_option(error: Any, *, takes_text: bool) -> str:
    """Return the message for an option that the command doesn't have. `takes_text`: it has keys or values."""
    name = (error.token.keyword or error.token.value).partition("=")[0]
    options = [each for argument in error.argument_collection if argument.parse for each in argument.names]
    if name in options:
        return f"{name} comes after --, which ends the options: put it before"
    text = f"unknown option {name}"
    if tuple(error.command_chain or ()) == ("lock",):
        text += " (if it belongs to COMMAND, put -- before COMMAND)"
    positional = "FILE" if name == "--config" and "config" in error.command_chain else name.lstrip("-").upper()
    if positional in options:
        return f"{text}: give {positional} as an argument, without {name}"
    if name in ("--config", "--host", "--port", "--url", "--address", "--server") and "--endpoints" in options:
        return f"{text}: this command finds the cluster with --endpoints HOST:PORT"
    if name in ("--json", "--format") and "--output" in options:
        return f"{text}; did you mean --output json?"
    if name == "--prefix" and tuple(error.command_chain) == ("kv", "get"):
        return f"{text}; did you mean `aegis kv list PREFIX`?"
    if near := _closest_name(name.lstrip("-"), [each[2:] for each in options if each.startswith("--")]):
        text += f"; did you mean --{near}?"
    return f"{text}{' ' if near else ': '}put -- before a key or value that begins with a dash" if takes_text else text


def _closest_name(word: str, names: Collection[str]) -> str | None:
    """Return the name that `word` abbreviates or misspells, if there is one."""
    longer = [name for name in names if name.startswith(word)]
    found = longer if len(longer) == 1 else get_close_matches(word.lower(), names, 1, _SIMILARITY_MIN)
    return found[0] if found else None
