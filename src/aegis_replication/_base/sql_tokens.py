"""The tokens and names of SQL, as SQLite reads them.

A name may hold `$` and any character beyond ASCII, and only its letters of ASCII have a case. So `Ämter` and `ämter`
are two tables, which `str.lower` and `\\w` would confuse.
"""

import re
from typing import Final

_TOKEN: Final = re.compile(
    r"""[ \t\n\f\r]\s* | \ufeff | --[^\n]* | /\*.*?(?:\*/|\Z) | (
        (?:"[^"]*")+ | (?:`[^`]*`)+ | \[[^\]]*\]                                    # a quoted name
        | [xX]'[^']*' | (?:'[^']*')+                                                # a blob or a text
        | 0[xX][0-9a-fA-F][0-9a-fA-F_]*
        | (?:\d[\d_]*(?:\.(?:\d[\d_]*)?)? | \.\d[\d_]*) (?:[eE][-+]?\d)? \w*        # a decimal number
        | \?\d* | [:@$\#] (?:[\w$\x80-\U0010ffff] | ::)+ (?:\([^\s)]*\))?           # a parameter
        | [\w$\x80-\U0010ffff]+                                                     # a keyword or a name
        | ->> | -> | [<>=!]= | <> | << | >> | \|\| | .
    )""",
    re.DOTALL | re.VERBOSE | re.ASCII,
)
_LOWER: Final = str.maketrans("ABCDEFGHIJKLMNOPQRSTUVWXYZ", "abcdefghijklmnopqrstuvwxyz")


def tokens(sql: str) -> list[re.Match[str]]:
    """Return the tokens of `sql`, without white space and comments. The first group of each is its text."""
    return [each for each in _TOKEN.finditer(sql) if each[1]]


def texts(sql: str) -> list[str]:
    """Return the text of each token, as it is written."""
    return [*filter(None, _TOKEN.findall(sql))]


def lower_texts(sql: str) -> list[str]:
    """Return the text of each token in lower case. A quoted name keeps its quotes, so it equals no keyword."""
    return texts(lower(sql))


def lower(name: str) -> str:
    """Return a name in lower case. Like SQLite, it changes only the letters of ASCII."""
    return name.lower() if name.isascii() else name.translate(_LOWER)


def bare(name: str) -> str:
    """Return a name in lower case, without its quotes."""
    if name.startswith(("'", '"', "`")):
        return lower(name[1:-1].replace(2 * name[0], name[0]))
    return lower(name[1:-1] if name.startswith("[") else name)
