"""SQLite's grammar of expressions."""

from abc import ABC, abstractmethod
from typing import Final

from aegis_replication._base.sql_tokens import bare
from aegis_replication.sqlite._shards.syntax import (
    DEPTH_MAX,
    NULL,
    TOO_DEEP,
    And,
    Call,
    Cast,
    Collate,
    Equal,
    Exists,
    Expression,
    In,
    Literal,
    Name,
    NotNull,
    Operation,
    Or,
    Row,
    Select,
    Subquery,
    Unequal,
    Unreadable,
    Window,
)
from aegis_replication.sqlite._shards.token_reader import TokenReader, is_constant, is_name

BEGINS_SELECT: Final = "select", "values", "with"
"""The words after an opening parenthesis that make it a subquery."""

_PATTERNS: Final = "like", "glob", "regexp", "match"
_LEVELS: Final = (  # from the loosest binding to the tightest
    ("or",),
    ("and",),
    (),  # NOT as a prefix
    ("=", "==", "!=", "<>", "is", "in", "between", "isnull", "notnull", "not", *_PATTERNS),
    ("<", "<=", ">", ">="),
    ("&", "|", "<<", ">>"),
    ("+", "-"),
    ("*", "/", "%"),
    ("||", "->", "->>"),
    ("collate",),
)
_PRECEDENCE: Final = {word: level for level, words in enumerate(_LEVELS, 1) for word in words}
_PREFIXES: Final = {"not": _LEVELS.index(()) + 1, **dict.fromkeys("+-~", len(_LEVELS))}
_CLOCKS: Final = "current_date", "current_time", "current_timestamp"
_FRAMES: Final = "rows", "range", "groups"
_DIGITS_MAX: Final = 18  # a longer number may be a float


class ExpressionParser(TokenReader, ABC):
    """Reads expressions. A chain of operators becomes one node, so that only nesting makes the tree deep."""

    @abstractmethod
    def select(self) -> Select:
        """Read a select."""

    @abstractmethod
    def table_as_select(self) -> Select:
        """Read the table after an IN, and return the select of its rows."""

    def expression(self, above: int = 0) -> Expression:
        """Read an expression, as far as its operators have a precedence `above` the given one."""
        left, height = self._operand(), 0
        while (level := _PRECEDENCE.get(self.word, 0)) > above:
            former, left = left, self._apply_operator(left, level)
            height += left is not former
            if height > DEPTH_MAX:  # as in `a = b = c`
                raise Unreadable(TOO_DEEP)
        return left

    def expressions_after(self, *words: str) -> list[Expression]:
        """Read these words and a list of expressions, if the words come next."""
        return self.listed(self.expression) if self.take(*words) else []

    def expression_after(self, word: str) -> Expression | None:
        """Read a word and an expression, if the word comes next."""
        return self.expression() if self.take(word) else None

    def enclosed_expressions(self) -> list[Expression]:
        """Read a list of expressions in parentheses, which may be empty."""
        self.descend("(")
        items = [] if self.word == ")" else self.listed(self.expression)
        self.ascend(")")
        return items

    def enclosed_select(self) -> Select:
        """Read a select in parentheses."""
        self.descend("(")
        self.descend()  # it takes twice as much of Python's stack
        select = self.select()
        self.ascend()
        self.ascend(")")
        return select

    def order(self) -> list[Expression]:
        """Read an ORDER BY, if one comes next."""
        return self.listed(self.sort_key) if self.take("order", "by") else []

    def sort_key(self) -> Expression:
        """Read an expression with its direction."""
        key = self.expression()
        if self.word in ("asc", "desc"):
            self.advance()
        if self.take("nulls"):
            self.one_of("first", "last")
        return key

    # --- operators ---

    def _apply_operator(self, left: Expression, level: int) -> Expression:
        """Read an operator of this precedence with its further operands, and return it as applied to `left`."""
        is_negated = self.take("not")
        word = self.one_of("null", "in", "between", *_PATTERNS) if is_negated else self.one_of(self.word)
        match word:
            case "or":
                return _chained(Or, left, self.expression(level))
            case "and":
                return _chained(And, left, self.expression(level))
            case "=" | "==":
                return Equal(left, self.expression(level), matches_nulls=False)
            case "!=" | "<>":
                return Unequal(left, self.expression(level))
            case "is":
                is_same = self.take("not") == self.take("distinct", "from")
                right = self.expression(level)
                if is_same:
                    return Equal(left, right, matches_nulls=True)
                return NotNull(left) if right is NULL else _chained(Operation, left, right)
            case "null" | "notnull":
                return NotNull(left)
            case "isnull":
                return _chained(Operation, left)
            case "in":
                return In(left, self._members(), is_negated)
            case "between":
                low = self._lower_bound()
                return _chained(Operation, left, low, self.expression(level))
            case "collate":
                return Collate(left, self.name())
        operands = [self.expression(level)]
        if word in _PATTERNS and self.take("escape"):
            operands.append(self.expression(level))
        return _chained(Operation, left, *operands)

    def _lower_bound(self) -> Expression:
        """Read what is between BETWEEN and its AND, and that word."""
        self.descend()
        low = self.expression(_PRECEDENCE["and"])
        self.ascend("and")
        return low

    def _members(self) -> Select | list[Expression]:
        """Read what follows an IN."""
        if self.word != "(":
            return self.table_as_select()
        return self.enclosed_select() if self.ahead(1) in BEGINS_SELECT else self.enclosed_expressions()

    # --- operands ---

    def _operand(self) -> Expression:
        """Read an expression that begins with no other."""
        word = self.word
        if parameter := self.parameter():
            return parameter
        if is_constant(word) or word in _CLOCKS:
            self.advance()
            return Literal(int(word) if word.isascii() and word.isdigit() and len(word) <= _DIGITS_MAX else None)
        if word.startswith("'") and self.ahead(1) != ".":
            return Literal(self.written_name()[1:-1].replace("''", "'"))
        if word in _PREFIXES:
            self.descend(word)
            operand = self.expression(_PREFIXES[word])
            self.ascend()
            return Operation([operand])
        match word:
            case "(" if self.ahead(1) in BEGINS_SELECT:
                return Subquery(self.enclosed_select())
            case "(":
                items = self.enclosed_expressions() or self.fail()
                return Row(items) if len(items) > 1 else items[0]
            case "null":
                self.advance()
                return NULL
            case "exists":
                self.advance()
                return Exists(self.enclosed_select())
            case "case":
                return self._case()
            case "cast":
                return self._cast()
            case "raise":
                return self._raise()
        return self._call() if self.ahead(1) == "(" else self._column()

    def _column(self) -> Name:
        """Read the name of a column, after those of its database and its table, if any."""
        first = self.name()
        if not self.take("."):
            return Name(first)
        second = self.name()
        return Name(self.name(), second, has_database=True) if self.take(".") else Name(second, first)

    def _case(self) -> Operation:
        """Read a CASE."""
        self.descend("case")
        operands = [] if self.word == "when" else [self.expression()]
        while self.take("when"):
            operands.append(self.expression())
            self.expect("then")
            operands.append(self.expression())
        if self.take("else"):
            operands.append(self.expression())
        self.ascend("end")
        return Operation(operands)

    def _cast(self) -> Cast:
        """Read a CAST."""
        self.descend("cast", "(")
        operand, words = self.expression(), []
        self.expect("as")
        while is_name(self.word):
            words.append(self.name())
        sizes = self.enclosed_expressions() if self.word == "(" else []
        self.ascend(")")
        return Cast(operand, " ".join(words)) if all(map(_is_number, sizes)) else self.fail()

    def _raise(self) -> Operation:
        """Read a RAISE."""
        self.descend("raise", "(")
        self.one_of("ignore", "rollback", "abort", "fail")
        operands = self.expressions_after(",")
        self.ascend(")")
        return Operation(operands)

    def _call(self) -> Call:
        """Read the call of a function."""
        start, name = self.start, self.name()
        self.descend("(")
        if self.word in ("distinct", "all"):
            self.advance()
        arguments = [] if self.take("*") or self.word in (")", "order") else self.listed(self.expression)
        others, window = self.order(), None
        self.ascend(")")
        if (self.word, self.ahead(1), self.ahead(2)) == ("within", "group", "("):
            self.descend("within", "group", "(")
            arguments = self.order() + arguments
            self.ascend(")")
        if (self.word, self.ahead(1)) == ("filter", "("):
            self.descend("filter", "(", "where")
            others.append(self.expression())
            self.ascend(")")
        if self.word == "over" and (self.ahead(1) == "(" or is_name(self.ahead(1))):
            self.advance()
            window = self.window() if self.ahead(0) == "(" else Window(self.name())
        return Call(name, arguments, others, window, (start, self.end))

    # --- windows ---

    def window(self) -> Window:
        """Read the definition of a window."""
        self.descend("(")
        base = bare(self.advance()) if is_name(self.word) and self.word not in ("partition", *_FRAMES) else None
        partition, others = self.expressions_after("partition", "by"), self.order()
        if self.word in _FRAMES:
            self.advance()
            if self.take("between"):
                others += self._bound()
                self.expect("and")
            others += self._bound()
            if self.take("exclude") and not (self.take("no", "others") or self.take("current", "row")):
                self.one_of("group", "ties")
        self.ascend(")")
        return Window(base, partition, others)

    def _bound(self) -> list[Expression]:
        """Read one end of a frame, and return its distance if it has one."""
        if self.take("current", "row"):
            return []
        distance = [] if self.take("unbounded") else [self.expression()]
        self.one_of("preceding", "following")
        return distance


def _chained[T: (And, Or, Operation)](kind: type[T], left: Expression, *operands: Expression) -> T:
    """Return a node of this kind with `left` and further operands. If `left` is one, it gets them."""
    chain = left if isinstance(left, kind) else kind([left])
    chain.operands.extend(operands)
    return chain


def _is_number(size: Expression) -> bool:
    """Return whether an expression is a constant, which may have a sign."""
    return all(isinstance(each, Literal) for each in (size.operands if isinstance(size, Operation) else [size]))
