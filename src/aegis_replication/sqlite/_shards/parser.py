"""SQLite's grammar of selects, inserts, updates, deletes and triggers. A text is read to its end, or not at all."""

from collections.abc import Callable

from aegis_replication._base.sql_tokens import bare, lower
from aegis_replication.sqlite._shards.expression_parser import BEGINS_SELECT, ExpressionParser
from aegis_replication.sqlite._shards.syntax import (
    TOO_DEEP,
    Change,
    Expression,
    Insert,
    Join,
    NamedSelect,
    Result,
    Select,
    SimpleSelect,
    Star,
    Statement,
    TableName,
    Unreadable,
    Upsert,
    Values,
    Window,
)
from aegis_replication.sqlite._shards.table_uses import Use
from aegis_replication.sqlite._shards.token_reader import JOIN_KINDS, is_name
from aegis_replication.sqlite._tables import quoted


def parse_statement(sql: str) -> Statement:
    """Return the tree of a statement that uses rows. Raises Unreadable."""
    return _parse(sql, _Parser.statement)


def parse_select(sql: str) -> Select:
    """Return the tree of a select. Raises Unreadable."""
    return _parse(sql, _Parser.select)


def parse_trigger(sql: str) -> list[Statement]:
    """Return the statements of a CREATE TRIGGER, with its WHEN clause as a select. Raises Unreadable."""
    return _parse(sql, _Parser.trigger)


def _parse[T](sql: str, read: Callable[[_Parser], T]) -> T:
    """Return what `read` gives for a text, which may have nothing else but semicolons."""
    parser = _Parser(sql)
    parser.skip_semicolons()
    try:
        tree = read(parser)
    except RecursionError:  # the caller's stack is deep, or each level has many operators
        raise Unreadable(TOO_DEEP) from None
    parser.skip_semicolons()
    return parser.fail() if parser.word else tree


class _Parser(ExpressionParser):
    """Reads statements."""

    def skip_semicolons(self) -> None:
        """Read any number of semicolons."""
        while self.take(";"):
            pass

    def statement(self) -> Statement:
        """Read a select, an insert, an update or a delete."""
        named = self._with()
        if self.word in ("insert", "replace"):
            return self._insert(named)
        return self._change(named) if self.word in ("update", "delete") else self._select_after(named)

    def trigger(self) -> list[Statement]:
        """Read a CREATE TRIGGER, as SQLite stores it."""
        self.expect("create", "trigger")
        self._table_name()
        if not self.take("instead", "of") and self.word in ("before", "after"):
            self.advance()
        if self.one_of("insert", "update", "delete") == "update" and self.take("of"):
            self.listed(self.name)
        self.expect("on")
        self._table_name()
        self.take("for", "each", "row")
        statements: list[Statement] = []
        if condition := self.expression_after("when"):
            statements.append(Select((), [SimpleSelect((), (), condition)]))
        self.expect("begin")
        while not self.take("end"):
            statements.append(self.statement())
            self.expect(";")
        return statements

    # --- selects ---

    def select(self) -> Select:
        """Read a select."""
        return self._select_after(self._with())

    def table_as_select(self) -> Select:
        """Read the table after an IN, and return the select of its rows."""
        table = self._table("in")
        return Select((), [SimpleSelect([Star(None)], [Join(table, table.use.name)])])

    def _with(self) -> list[NamedSelect]:
        """Read a WITH clause, if one comes next."""
        return self.listed(self._named_select) if self.take("with", "recursive") or self.take("with") else []

    def _named_select(self) -> NamedSelect:
        """Read one select of a WITH clause."""
        name, columns = self.name(), self._names()
        self.expect("as")
        if not self.take("not", "materialized"):
            self.take("materialized")
        return NamedSelect(name, columns, self.enclosed_select())

    def _select_after(self, named: list[NamedSelect]) -> Select:
        """Read a select from its first arm on."""
        arms = [self._arm()]
        while self.take("union", "all") or self.take("union") or self.take("intersect") or self.take("except"):
            arms.append(self._arm())
        return Select(named, arms, self.order(), self._limits())

    def _arm(self) -> SimpleSelect | Values:
        """Read a select without WITH, UNION, ORDER BY and LIMIT."""
        if self.take("values"):
            return Values(self.listed(self.enclosed_expressions))
        self.expect("select")
        if self.word in ("distinct", "all"):
            self.advance()
        results, joins = self.listed(self._result), self._joins() if self.take("from") else []
        where, groups = self.expression_after("where"), self.expressions_after("group", "by")
        having = self.expression_after("having")
        windows = self.listed(self._named_window) if self.take("window") else []
        return SimpleSelect(results, joins, where, groups, having, windows)

    def _result(self) -> Result | Star:
        """Read one item of a select's list."""
        if self.take("*"):
            return Star(None)
        if is_name(self.word) and (self.ahead(1), self.ahead(2)) == (".", "*"):
            table = self.name()
            self.expect(".", "*")
            return Star(table)
        start, expression = self.start, self.expression()
        text, alias = self.sql[start : self.start], self.alias()
        return Result(expression, alias and bare(alias), lower(text.rstrip(" \t\n\v\f\r")))

    def _named_window(self) -> tuple[str, Window]:
        """Read one window of a WINDOW clause."""
        name = self.name()
        self.expect("as")
        return name, self.window()

    def _limits(self) -> list[Expression]:
        """Read a LIMIT with its OFFSET, if one comes next."""
        limits = self.expressions_after("limit")
        return limits + self.expressions_after("offset") if limits else []

    def _names(self) -> list[str]:
        """Read a list of names in parentheses, if one comes next."""
        if not self.take("("):
            return []
        names = self.listed(self.name)
        self.expect(")")
        return names

    # --- the FROM clause ---

    def _joins(self) -> list[Join]:
        """Read the items of a FROM clause."""
        first = self._item()
        joins = first.item if isinstance(first.item, list) and first.alias is None else [first]
        while self.word in (",", "join") or self.word in JOIN_KINDS:
            kinds = set[str]()
            while self.word in JOIN_KINDS:
                kinds.add(lower(self.advance()))
            self.one_of(",", "join")
            item, alias, *_ = self._item()
            on = self.expression_after("on")
            using = self._names() if self.take("using") else []
            keeps_left, keeps_right = (not kinds.isdisjoint((side, "full")) for side in ("left", "right"))
            joins.append(Join(item, alias, keeps_left, keeps_right, "natural" in kinds, on, using))
        return joins

    def _item(self) -> Join:
        """Read one item of a FROM clause, without its condition."""
        if self.word != "(":
            table = self._table("from")
            return Join(table, bare(table.use.alias))
        if self.ahead(1) in BEGINS_SELECT:
            return Join(self.enclosed_select(), (alias := self.alias()) and bare(alias))
        start, is_first = self.start, self.ahead(-1) in ("from", "(")
        self.descend("(")
        joins = self._joins()
        self.ascend(")")
        alias = self.alias()
        if len(joins) > 1:
            return Join(joins, alias and bare(alias))
        return joins[0] if is_first and alias is None else self._renamed(joins[0], alias, start)

    def _renamed(self, join: Join, alias: str | None, start: int) -> Join:
        """Return a single item in parentheses that begin at `start`. SQLite forgets the alias within them."""
        if not isinstance(table := join.item, TableName):
            return Join(table, alias and bare(alias))
        use = table.use._replace(start=start, end=self.end, alias=alias or quoted(table.use.name))
        return Join(table._replace(use=use), bare(use.alias))

    def _table(self, verb: str) -> TableName:
        """Read a table or a function that gives rows, with the alias and the hint that `verb` allows."""
        start, (name, has_database) = self.start, self._table_name()
        arguments = self.enclosed_expressions() if self.word == "(" and verb in ("from", "in") else []
        alias = self.alias() if verb == "from" or (verb != "in" and self.word == "as") else None
        end = self.end
        if verb != "in" and self.take("indexed", "by"):
            self.name()
        elif verb != "in":
            self.take("not", "indexed")
        use = Use(bare(name), start, self.end, verb, alias or name, self.sql[end : self.end])
        return TableName(use, has_database, arguments)

    def _table_name(self) -> tuple[str, bool]:
        """Read a name, and return it as it is written, and whether that of a database precedes it."""
        name = self.written_name()
        return (self.written_name(), True) if self.take(".") else (name, False)

    # --- writes ---

    def _verb(self) -> str:
        """Read the first word of a write and its OR, and return that word, or "replace"."""
        verb = lower(self.advance())
        resolution = self.one_of("rollback", "abort", "fail", "ignore", "replace") if self.take("or") else ""
        return "replace" if resolution == "replace" else verb

    def _insert(self, named: list[NamedSelect]) -> Insert:
        """Read an insert."""
        verb = self._verb()
        self.expect("into")
        target = self._table(verb).use
        self._names()
        select, upserts = None if self.take("default", "values") else self.select(), []
        while self.take("on", "conflict"):
            upserts.append(self._upsert())
        return Insert(named, target, select, upserts, self._returning())

    def _upsert(self) -> Upsert:
        """Read what follows ON CONFLICT."""
        columns, others = list[Expression](), list[Expression]()
        if self.take("("):
            columns = self.listed(self.sort_key)
            self.expect(")")
            others = self.expressions_after("where")
        if not self.take("do", "nothing"):
            self.expect("do", "update")
            others += self._assignments() + self.expressions_after("where")
        return Upsert(columns, others)

    def _change(self, named: list[NamedSelect]) -> Change:
        """Read an update or a delete."""
        if self.take("delete", "from"):
            target, values, joins = self._table("delete").use, [], []
        else:
            target, values = self._table(self._verb()).use, self._assignments()
            joins = self._joins() if self.take("from") else []
        start, where = (self.start, self.expression()) if self.take("where") else (self.end, None)
        span, returning = (start, self.end), self._returning()
        return Change(named, target, joins, where, span, values + self.order() + self._limits(), returning)

    def _assignments(self) -> list[Expression]:
        """Read a SET, and return its new values."""
        self.expect("set")
        return self.listed(self._assignment)

    def _assignment(self) -> Expression:
        """Read one item of a SET, and return its new value."""
        if not self._names():
            self.name()
        self.one_of("=", "==")
        return self.expression()

    def _returning(self) -> list[Result | Star]:
        """Read a RETURNING, if one comes next."""
        return self.listed(self._result) if self.take("returning") else []
