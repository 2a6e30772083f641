"""A position among the tokens of a statement, and the words that SQLite takes for names."""

from collections.abc import Callable
from typing import Final, NoReturn

from aegis_replication._base.sql_tokens import bare, lower, tokens
from aegis_replication.sqlite._shards.syntax import DEPTH_MAX, TOO_DEEP, Parameter, Unreadable

JOIN_KINDS: Final = frozenset(("natural", "left", "right", "full", "outer", "inner", "cross"))
"""The words before JOIN."""

# SQLite takes any other keyword for a name wherever its grammar has no use for that keyword.
_RESERVED: Final = frozenset(
    """add all alter and as autoincrement between case check collate commit constraint create default deferrable delete
    distinct drop else escape except exists foreign from group having in index insert intersect into is isnull join
    limit not nothing notnull null on or order primary references returning select set table then to transaction union
    unique update using values when where""".split()  # noqa: SIM905
)
_NUMBERED_MAX: Final = 12  # characters of a parameter with a number
_AHEAD: Final = 3  # the tokens that a rule may look at


class TokenReader:
    """Reads tokens in order. A method that doesn't find what it must read raises Unreadable."""

    def __init__(self, sql: str) -> None:
        self.sql, self._tokens = sql, tokens(sql)
        self._words = [*(lower(each[1]) for each in self._tokens), *[""] * _AHEAD]
        self._place = self._depth = 0
        self.word = self._words[0]  # the next token in lower case, with any quotes; "" at the end
        self._parameters = _numbered({at: each[1] for at, each in enumerate(self._tokens) if _is_parameter(each[1])})

    @property
    def start(self) -> int:
        """Where the next token begins."""
        return self._tokens[self._place].start() if self.word else len(self.sql)

    @property
    def end(self) -> int:
        """Where the last token that was read ends."""
        return self._tokens[self._place - 1].end()

    def ahead(self, count: int) -> str:
        """Return the word that is `count` places after the next one."""
        return self._words[self._place + count]

    def advance(self) -> str:
        """Read any token, and return it as it is written."""
        if not self.word:
            self.fail()
        self._place += 1
        self.word = self._words[self._place]
        return self._tokens[self._place - 1][1]

    def take(self, *words: str) -> bool:
        """Read these words if they all come next, and return whether they do."""
        if self.word != words[0] or self._words[self._place + 1 : self._place + len(words)] != [*words[1:]]:
            return False
        self._place += len(words)
        self.word = self._words[self._place]
        return True

    def expect(self, *words: str) -> None:
        """Read these words."""
        if not self.take(*words):
            self.fail()

    def one_of(self, *words: str) -> str:
        """Read one of these words, and return it."""
        return lower(self.advance()) if self.word in words else self.fail()

    def name(self) -> str:
        """Read a name, and return it in lower case, without its quotes."""
        return bare(self.written_name())

    def written_name(self) -> str:
        """Read a name, and return it as it is written."""
        return self.advance() if is_name(self.word) else self.fail()

    def alias(self) -> str | None:
        """Read an alias if one comes next, with or without AS, and return it as it is written."""
        if self.take("as"):
            return self.written_name()
        is_keyword = self.word in JOIN_KINDS or self.word == "indexed" or self.begins_windows()
        return self.advance() if is_name(self.word) and not is_keyword else None

    def begins_windows(self) -> bool:
        """Return whether a WINDOW clause comes next. Elsewhere, that word is a name."""
        return self.word == "window" and is_name(self.ahead(1)) and self.ahead(2) == "as"

    def parameter(self) -> Parameter | None:
        """Read a parameter if one comes next."""
        if found := self._parameters.get(self._place):
            self.advance()
        return found

    def listed[T](self, read: Callable[[], T]) -> list[T]:
        """Return what `read` gives for each of one or more items between commas."""
        items = [read()]
        while self.word == ",":
            self.advance()
            items.append(read())
        return items

    def descend(self, *words: str) -> None:
        """Read the words, if any, that begin a level of nesting."""
        if words:
            self.expect(*words)
        self._depth += 1
        if self._depth > DEPTH_MAX:
            raise Unreadable(TOO_DEEP)

    def ascend(self, *words: str) -> None:
        """Read the words, if any, that end a level of nesting."""
        if words:
            self.expect(*words)
        self._depth -= 1

    def fail(self) -> NoReturn:
        """Raise Unreadable for the next token."""
        if not self.word:
            raise Unreadable("its end isn't understood")
        is_shown = self.word[0] not in "'\"" and not is_constant(self.word)
        what = f"`{self.word:.40}`" if is_shown else "the value"
        raise Unreadable(f"{what} at character {self.start + 1} isn't understood")


def is_name(word: str) -> bool:
    """Return whether a word can be a name. In some places, a text in single quotes is one."""
    if not word or word in _RESERVED:
        return False
    first = word[0]
    if first in "\"'`[":
        return len(word) > 1  # otherwise the quote has no end
    return (first.isalpha() or first == "_" or not first.isascii()) and not word.startswith("x'")


def is_constant(word: str) -> bool:
    """Return whether a word is a number or a blob."""
    return "0" <= word.removeprefix(".")[:1] <= "9" or word.startswith("x'")


def _is_parameter(text: str) -> bool:
    """Return whether a token is a parameter."""
    return len(text) <= _NUMBERED_MAX if text[0] == "?" else text[0] in ":@$#" and len(text) > 1


def _numbered(texts: dict[int, str]) -> dict[int, Parameter]:
    """Return the parameter for each of these tokens, numbered and named as SQLite does."""
    places, count, by_text, names = dict[int, int](), 0, dict[str, int](), dict[int, str]()
    for at, text in texts.items():
        if text == "?":
            place = count
        else:
            place = int(text[1:]) - 1 if text[0] == "?" else by_text.setdefault(text, count)
            names.setdefault(place, text[1:])
        places[at], count = place, max(count, place + 1)
    return {at: Parameter(place, names.get(place, "")) for at, place in places.items()}
