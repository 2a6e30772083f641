"""Random sharded tables, their rows, and statements on them.

Each statement is built by the manual's rule for naming the key: one item of each FROM clause is compared with the key,
and the others are joined to it. Half of them then get a *slip*, a near miss at one random place, which usually reads
other keys. So the generator knows which statements must run, without asking the code that judges them.
"""

import json
import re
import sqlite3
from typing import Any, NamedTuple

from tests.support.keyed_sql import declared

KEYS = "9", "009", "9.0", "7", "ada", "ADA", "ada ", "bob"
"""The keys with rows. An affinity or a collation confuses most of them with another."""

LOG = '"log ""of"" k"'
SHARDED = LOG, "lines", "orders", "users"  # children first

_NO_INTEGERS = "009", "9.0"  # a numeric column would turn these into another key
_KINDS = {"text": "text", "varchar(9)": "text", "": "text", "int": "number", "numeric": "number"}
_TAGS = "'ada'", "'ADA'", "'9'", "'009'", "'bob'", "null"
_INNER = ",", "join", "join", "cross join", "inner join"
_LEFT = "left join", "left outer join"
_RIGHT = ("right join", "full join", "full outer join") * (sqlite3.sqlite_version_info >= (3, 39))
_OPERATORS = "+ - * / % || & | << = == != <> < >= like glob is".split()  # noqa: SIM905
_OPERATORS += "is not", "not like", *["is not distinct from", "is distinct from"] * bool(_RIGHT)
_CONFUSIONS = {  # what a slip may put in place of a match, in a finished statement
    r" = ": [" is ", " != ", " collate nocase = "],
    r" and ": [" or "],
    r" in \(": [" not in ("],
    r"exists": ["not exists"],
    r" where ref is not null": [""],
    r"( left| right| full| inner| cross)?( outer)? join ": [f" {each} " for each in ("join", "left join", *_RIGHT)],
    r"\.k\b": [".tag", ".k collate nocase", ".n"],
    r"\.(id|up)\b": [".id", ".up", ".n"],
    r"\b(users|lines)\b": ["orders", "lines", LOG],
    r"(?<= by )a\d+\.\w+": ["'all'"],
}


class Request(NamedTuple):
    key: str
    statements: list[str]
    values: Any  # for each of the statements
    names_key: bool  # whether it follows the rule, so that it must run
    is_write: bool = True


class _Item(NamedTuple):
    """An item of a FROM clause. It has the columns `k`, `n` and `tag`, and more if it is a table."""

    alias: str
    kind: str  # of the keys in `k`: "text" or "number"; "" if it has none
    ids: tuple[str, ...] = ()  # its columns with the ids of orders
    handles: tuple[str, ...] = ()  # the columns that can confine it; none if it needs no condition
    table: str = ""
    is_optional: bool = False  # whether an outer join may have replaced it with nulls


class _Select(NamedTuple):
    """A select with the columns `k`, `i`, `n` and `tag`, or with one of them."""

    sql: str
    has_id: bool  # whether `i` holds the ids of orders
    handles: tuple[str, ...]
    names_key: bool = True


class RandomTables:
    """One schema, and requests on it."""

    def __init__(self, rng, slip_share=0.5):
        self._slip_share = slip_share
        self._rng, self._count, self._views, self._named = rng, 0, {}, []
        main, log = rng.choice([*_KINDS, "text", "int"]), rng.choice([*_KINDS])
        self._kinds = {LOG: _KINDS[log], **dict.fromkeys(("users", "orders", "lines"), _KINDS[main])}
        self._is_untyped = {name: not (log if name == LOG else main) for name in SHARDED}
        rest = 'n int, "end" int, tag text collate nocase'
        self.schema = f"""create table plans (k text, {rest});
            insert into plans values ('9', 0, 1, 'ada'), ('ADA', 1, null, '009'), (null, 2, 0, null);
            create table users (k {main} primary key, {rest}) {rng.choice(["", "without rowid"])};
            create table orders (id integer primary key, k {main} references users, {rest}, up int,
                code text collate nocase unique, unique (k, id), foreign key (k, up) references orders (k, id));
            create table lines (k {main}, {rest}, ref {rng.choice(["int", "int", "text", ""])},
                foreign key (k, ref) references orders (k, id));
            create index by_order on lines (ref, k);
            create table {LOG} (k {log}, {rest}, ref int);"""
        for number, name in enumerate(rng.sample(SHARDED, rng.randrange(4))):
            self.schema += f"\ncreate index extra{number} on {name} ({rng.choice(['n', 'tag', 'k collate nocase'])});"
        for name in "first", "second", "third":
            self._begin(has_parameters=False, may_slip=name == "third")
            kind = self._kind()
            select = self._select(rng.choice([0, 0, 1]), kind, None)
            self.schema += f"\ncreate view {name} {rng.choice(['', '(k, i, n, tag)'])} as {select.sql};"
            self._views[name] = kind, select._replace(names_key=self._names_key)
        shard_by = dict.fromkeys(("users", "orders", "lines", 'log "of" k'), "k") | {"plans": None}
        self.engine = declared(self.schema, shard_by, unique_per_shard=["orders(id)", "orders(code)"])

    def filling(self, key):
        """Return the request that gives a key its rows. It has none in some tables."""
        rng, first, statements = self._rng, 10 * KEYS.index(key) + 1, []
        parent = rng.choice([":key", ":number"]) if self._is_untyped["users"] else ":key"

        def insert(table, *more, k=parent):
            if key not in _NO_INTEGERS or self._kinds[table] == "text":
                n, end = rng.choices(["0", "1", "2", "null"], [3, 3, 2, 1], k=2)
                row = [*more[: table == "orders"], k, n, end, rng.choice(_TAGS), *more[table == "orders" :]]
                statements.append(f"insert into {table} values ({', '.join(map(str, row))})")

        insert("users")
        for number in range(first, first + (orders := rng.choice([0, 2, 2, 3]))):
            insert("orders", number, rng.choice(["null", max(first, number - 1)]), f"'c{number}'")
        for _ in range(rng.randrange(4)):
            insert("lines", rng.choice(["null", *range(first, first + orders)]))
        for _ in range(rng.randrange(3)):
            insert(LOG, rng.randrange(80), k=rng.choice([":key", ":number"]))
        return Request(key, statements, {"key": key, "number": _as_number(key)}, True)

    def request(self, orders):
        """Return a request. `orders` has the key of each order, by its id."""
        rng, key = self._rng, self._rng.choice([*KEYS, *KEYS, "nobody"])
        self._begin(has_parameters=True, may_slip=self._chance(self._slip_share))
        own = [number for number, owner in orders.items() if owner == key]
        self._key, self._has_orders, self._qualifies = key, bool(own), self._chance(0.1)
        self._may_shadow = self._qualifies
        depth = rng.choice([0, 0, 1, 1, 2])
        is_read = self._chance(0.78)
        statements = [self._select(depth, self._kind(), self._naming).sql] if is_read else self._write(min(depth, 1))
        if is_read and self._slips(0.8):
            statements = [self.confused(statements[0])]
        number, other = rng.choice(own or [1]), rng.choice([each for each in KEYS if each != key])
        values = {"key": key, "number": _as_number(key), "keys": json.dumps([key]), "id": number, "code": f"C{number}"}
        values |= {"other": other, "others": json.dumps([key, other]), "new": max(orders, default=0) + 1}
        values["foreign"] = rng.choice([each for each in [*orders, 0] if each not in own])
        if len(statements) == 1 and self._chance(0.5):
            names = re.findall(r":(\w+)", statements[0])
            statements, values = [re.sub(r":\w+", "?", statements[0])], [values[each] for each in names]
        return Request(key, statements, values, self._names_key, not is_read)

    def confused(self, sql):
        """Return a statement with another word in one place."""
        found = [each for pattern in _CONFUSIONS if (each := [*re.finditer(pattern, sql)])]
        match = self._rng.choice(self._rng.choice(found))
        return sql[: match.start()] + self._rng.choice(_CONFUSIONS[match.re.pattern]) + sql[match.end() :]

    # --- choices ---

    def _begin(self, *, has_parameters, may_slip):
        self._has_parameters, self._may_slip, self._names_key = has_parameters, may_slip, True
        self._qualifies = self._may_shadow = False  # a named select may hide a table if `main.` precedes all tables

    def _chance(self, share):
        return self._rng.random() < share

    def _slips(self, share=0.12):
        """Return whether the statement's one slip is here."""
        if self._may_slip and self._chance(share):
            self._may_slip = self._names_key = False
            return True
        return False

    def _kind(self):
        return self._kinds[self._rng.choice(SHARDED)]

    def _alias(self):
        self._count += 1
        return f"a{self._count}"

    def _spelled(self, name):
        """Return a table's name in any of its spellings."""
        plain = name.strip('"').replace('""', '"')
        doubled = '"' + plain.replace('"', '""') + '"'
        forms = [
            doubled,
            f"[{plain}]",
            f"`{plain}`",
            f"'{plain}'",
            f"/* from users */{doubled}",
            name,
            name,
            name.upper(),
        ]
        return self._rng.choice(["main.", "main . "] + [""] * 12 * (not self._qualifies)) + self._rng.choice(forms)

    # --- expressions that name no key ---

    def _value(self, depth, items, nesting=2):
        """Return an expression without an AND or OR of its own. Only precedence groups most of its operators."""
        rng = self._rng
        if depth and self._chance(0.25):
            return self._subquery(depth - 1, items)
        if not nesting or self._chance(0.3):
            item = rng.choice(items)
            columns = ["n", "n", "k", "tag", *item.ids, *["end"] * bool(item.table)]
            constants = ["0", "1", "2", "1.5", "null", "true", "x'39'", "'from lines'", "' or '", *_TAGS]
            return f"{item.alias}.{rng.choice(columns)}" if self._chance(0.7) else rng.choice(constants)
        forms = [
            *[f"# {rng.choice(_OPERATORS)} #"] * 3,
            *("case when # then # else # end", "case when # and # then # end", "case # when # then # else # end"),
            *("case when # then # else case when # or # then # else # end end", "(# or #)", "(# and #)", "not #"),
            *("# between # and #", "# not between # and #", "# in (#, #)", "# not in (#)", "# in ()", "- #", "+ #"),
            *("# isnull", "# notnull", "# not null", "# is not null", "((#, #) = (#, #))", "((#) like (#) escape '!')"),
            *("cast(# as int)", "cast(# as varchar(9))", "# collate nocase", "# collate rtrim", "coalesce(#, #)"),
            *("max(#, #)", "like(#, #)", "iif(#, #, #)", "replace(#, #, #)"),
        ]
        return re.sub("#", lambda _: self._value(depth * self._chance(0.4), items, nesting - 1), rng.choice(forms))

    def _filter(self, depth, items):
        """Return a condition that names no key, and that most rows meet."""
        value = self._value(depth, items)
        return self._rng.choice([value, f"({value}) is not 0", *[f"({value}) is not 2", f"({value} or 1)"] * 2])

    def _subquery(self, depth, items):
        """Return an expression with a select, which names the key or is joined to one of these items."""
        rng, outer = self._rng, self._rng.choice(items)
        is_joined = outer.kind and (self._chance(0.7) or not self._has_parameters)
        if not (is_joined or self._has_parameters):
            return "(select max(n) from main.plans)"
        kind, column = outer.kind if is_joined else self._kind(), rng.choice(["n", "n", "k", "i"])
        select = self._select(depth, kind, (lambda _, it: self._link(outer, it)) if is_joined else self._naming, column)
        start = rng.choice(["", "", "exists", "not exists", f"{outer.alias}.n in", f"{outer.alias}.k not in"])
        return f"{start} ({select.sql})"

    def _membership(self, depth, item):
        """Return an IN whose select has no condition of its own for the key."""
        k, rng, alias = f"{item.alias}.k", self._rng, self._alias()
        table = self._spelled(rng.choice([name for name in SHARDED if self._kinds[name] == item.kind]))
        lines = f"select {alias}.ref from {self._spelled('lines')} {alias}"
        keys = self._select(depth - 1, item.kind, None, "k").sql if depth else f"select k from {table}"
        if self._slips(0.3):
            sought = f"{item.alias}.{rng.choice([*item.ids, 'k'])}"
            forms = [f"{sought} not in ({lines})", f"({sought} in ({lines})) is null", f"{item.alias}.tag in ({keys})"]
            return rng.choice([*forms, f"{k} not in ({keys})", f"nullif({k}, {k}) not in ({keys})"])
        forms = [f"{k} in ({keys})"] * 2
        forms += [f"{item.alias}.{each} in ({lines})" for each in item.ids]
        if item.table and not item.is_optional:
            forms += [f"{k} not in (select k from {table})", f"({k} in (select k from {table})) is not null"]
            forms += [f"{item.alias}.id not in ({lines} where ref is not null)"] * 2 * (item.table == "orders")
        return rng.choice(forms)

    # --- conditions that name the key ---

    def _key_for(self, item):
        """Return the key as a parameter or a literal."""
        self._names_key &= item.kind == "text" or self._key not in _NO_INTEGERS
        return self._rng.choice([":key", ":key", ":key", ":number", f"'{self._key}'"])

    def _naming(self, depth, item):
        """Return a condition that confines an item to the key."""
        rng, k, n = self._rng, f"{item.alias}.k", f"{item.alias}.n"
        ids = [f"{item.alias}.{each}" for each in item.ids if each in item.handles]
        if self._slips():
            return self._misnaming(item, k, rng.choice([*ids, n]))
        if depth and self._chance(0.3):
            return self._naming_by_select(depth - 1, item, k, ids)
        if ids and self._has_orders and self._chance(0.3):
            i = rng.choice(ids)
            forms = [f"{i} = :id", f"{i} in (:id, :id)", f":id is {i}", f"({k} = {self._key_for(item)} or {i} = :id)"]
            return rng.choice(
                forms + [f"{item.alias}.code = :code", f"{item.alias}.oid = :id"] * (item.table == "orders")
            )
        key = self._key_for(item)
        forms = [f"{k} = {key}", f"{k} = {key}", f"{key} == {k}", f"({k}) is ({key})", f"{k} in ({key}, :key)"]
        forms += [
            f"({k}, {n}) in (values ({key}, 0), ({key}, 1))",
            f"({n}, {k}) = (1, {key})",
            f"{k} in (select {key})",
        ]
        forms += [f"({k} = {key} and {n} or {key} = {k} and not {n})", f"{k} = {key} collate binary"]
        forms += [f"{k} in (select value from json_each(:keys))", f"({k} = {key} or 0 = 1)"]
        return rng.choice(forms + [f"{k} is not distinct from {key}"] * bool(_RIGHT))

    def _naming_by_select(self, depth, item, k, ids):
        """Return a condition that compares an item with the rows of a select that names the key."""
        rng, column = self._rng, "i" if ids and self._chance(0.5) else "k"
        if self._chance(0.3):
            alias = self._alias()
            inner = self._table(alias, item.kind)
            condition = f"{self._link(inner, item)} and {self._naming(0, inner)}"
            listed = rng.choice(["count(*)", "1 union select 2 except select 1 where 0"]) if self._slips(0.3) else "1"
            first, _, rest = listed.partition(" ")
            return f"exists (select {first} from {self._spelled(inner.table)} {alias} where {condition} {rest})"
        select = self._select(depth, item.kind, self._naming, column)
        left = rng.choice(ids) if column == "i" else k
        self._names_key &= column == "k" or select.has_id
        function = rng.choice(["sum", "count"] if self._slips() else ["max", "min"])
        forms = [f"in ({select.sql})", f"= ({select.sql})", f"= (select {function}({column}) from ({select.sql}))"]
        return f"{left} {rng.choice(forms)}"

    def _misnaming(self, item, k, i):
        """Return a condition that nearly names the key."""
        n, alias = f"{item.alias}.n", item.alias
        nested = f"case when {n} then 1 else case when {n} then 1 else 1 end end"
        forms = [f"{k} in (:key, :other)", f"{k} >= :key", f"not {k} = :key", f"{k} = :key or {n}", f"{k} = :other"]
        forms += [f"{k} is not :key", f"{n} between 0 and {k} = :key = 0", f"{k} not in (:key)", f"{k} = :key = 0"]
        forms += [f"case when {n} and {k} = :key and 1 then 0 else 1 end", f"{k} = :key and {nested} or {n}"]
        forms += [f"{k} = :key is not null", f"{k} = :key + 0", f"{k} = :key collate nocase", f"{k} like :key"]
        forms += [f"{k} collate rtrim = :key", f"{k} collate nocase in (:key)", f"cast({k} as int) = :number"]
        forms += [f"{k} = cast(:key as int)", f"{alias}.tag = :key", f"{i} = :foreign", f"{i} is null", f"{k} = :id"]
        forms += [f"({k} = :key or {i} = :foreign)", f"{k} in (select value from json_each(:others))", "1 = 1"]
        forms += [
            f"{k} in (select :key union select k from plans)",
            f"{k} in (select :key union select n from plans where 0)",
        ]
        forms += [f"({n}, {k}) != (1, :key)", f"({k}, {n}) not in (values (:key, 1))", f"{k} = :key in (0, 1)"]
        forms += [f"{i} is (select max(id) from main.orders where k = :key and n > 5)", f"({k} = :key or 1 != 0)"]
        return self._rng.choice(forms)

    def _link(self, given, item, *, is_mutual=False):
        """Return a condition that confines an item to the key of a given one, and the reverse if it `is_mutual`."""
        rng = self._rng
        own = [each for each in item.ids if each in item.handles]
        theirs = [each for each in given.ids if each in given.handles or not is_mutual]
        left, right = (rng.choice(theirs), rng.choice(own)) if own and theirs and self._chance(0.5) else "kk"
        self._names_key &= left != "k" or given.kind == item.kind
        one, other = f"{given.alias}.{left}", f"{item.alias}.{right}"
        if self._slips():
            forms = [f"{one} <= {other}", f"{given.alias}.n = {item.alias}.n", f"{one} = {other} collate nocase"]
            forms += [
                f"{given.alias}.tag = {item.alias}.k",
                f"({one} = {other} or {item.alias}.n)",
                f"{one} != {other}",
            ]
            forms += [f"{given.alias}.{a} is {item.alias}.{b}" for a in given.ids[-1:] for b in item.ids[-1:]] * 3
            return rng.choice(forms + [f"{given.alias}.ref = {other}"] * 3 * (given.table == LOG))
        forms = [f"{one} = {other}", f"{other} = {one}", f"({other}, 1) == ({one}, 1)"]
        return rng.choice(
            forms + [f"{other} is {one}"] * bool(item.table and right in ("k", "id") and not item.is_optional)
        )

    # --- the FROM clause ---

    def _table(self, alias, kind):
        """Return a table whose keys are of a kind."""
        names = [name for name in (*SHARDED, "orders") if self._kinds[name] == kind]
        name = self._rng.choice(SHARDED if len({*self._kinds.values()}) > 1 and self._slips(0.2) else names)
        ids = {"orders": ("id", "up"), "lines": ("ref",)}.get(name, ())
        return _Item(alias, self._kinds[name], ids, ("k", *ids), name)

    def _item(self, depth, kind, *, is_confined=False):
        """Return the text of an item, and the item. It has handles, unless it `is_confined` by itself."""
        rng, alias = self._rng, self._alias()
        views = [name for name, (its, view) in self._views.items() if its == kind]
        if is_confined and kind == self._kinds["orders"] and self._chance(0.3):
            return f"{self._define(self._recursion)} {alias}", _Item(alias, kind, ("i",))
        if is_confined or (depth and self._chance(0.35)):
            select = self._select(max(depth - 1, 0), kind, self._naming if is_confined else None)
            text = self._define(lambda _: select.sql) if self._chance(0.3) else f"({select.sql})"
        elif views and self._chance(0.15):
            name = rng.choice(views)
            text, select = self._spelled(name), self._views[name][1]
            self._names_key &= select.names_key
        else:
            item = self._table(alias, kind)
            text = f"{self._spelled(item.table)} {rng.choice(['', 'as '])}{alias}{' not indexed' * self._chance(0.05)}"
            if self._chance(0.05):
                other = self._table(self._alias(), item.kind)
                join = rng.choice(["join", "left join"])
                text = f"({text} {join} {self._spelled(other.table)} {other.alias} on {self._link(item, other)})"
                item = item._replace(table="")  # so no name of USING is ambiguous
            return text, item
        return f"{text} {alias}", _Item(alias, kind, ("i",) * select.has_id, select.handles)

    def _define(self, make):
        """Give the current select a named one, whose text `make` returns for its name. Return that name."""
        name, self._may_shadow = "users" if self._may_shadow else self._alias(), False
        sql = make(name)
        hint = "" if f" {name} t " in sql else self._rng.choice(["", "materialized ", "not materialized "])
        self._named[-1].append(f"{name} {self._rng.choice(['', '(k, i, n, tag) '])}as {hint}({sql})")
        return name

    def _recursion(self, name):
        """Return a select that begins with some orders of the key, and walks to others."""
        start = self._naming(0, _Item("o", self._kinds["orders"], ("id", "up"), ("k", "id", "up"), "orders"))
        link, k = self._rng.choice(["o.up = t.i", "o.k = t.k", "t.k = o.k and o.up = t.i", "o.id = t.i"]), "o.k"
        if self._slips(0.4):
            link, k = self._rng.choice([("o.n = t.n", k), ("o.k = t.k", "o.tag"), ("o.k = t.k", "'bob'")])
        first = f"select k, id as i, n, tag from main.orders o where {start}"
        return f"{first} union select {k}, o.id, o.n, o.tag from main.orders o join {name} t on {link}"

    def _from(self, depth, kind, *, is_anchored):
        """Return a FROM clause, its items, and those of them that are joined by their keys.

        If it `is_anchored`, a condition on any item with handles confines all. Otherwise, it needs no condition.
        """
        rng = self._rng
        text, first = self._item(depth, kind, is_confined=not is_anchored)
        joins = rng.choices(
            [*_INNER, *_LEFT, *_RIGHT * is_anchored], k=rng.choice([0, 0, 0, 1, 1, 2][not is_anchored :])
        )
        if joins and not is_anchored and _RIGHT and self._slips():
            joins[0] = rng.choice(_RIGHT)
        items, linked = [first], [first]
        for join in joins:
            if self._chance(0.2):
                is_shared = self._chance(0.5) or not self._has_parameters
                item = _Item(self._alias(), "", table="plans")
                added, item = (
                    (f"main.plans {item.alias}", item) if is_shared else self._item(0, self._kind(), is_confined=True)
                )
                text += f" {join} {added} on {self._filter(0, [*items, item])}"
            else:
                added, item = self._item(depth, kind)
                text += self._joining(join, added, items, rng.choice(linked), item, is_anchored)
                linked.append(item)
            items.append(item)
        return text, items, [each._replace(is_optional=not {*joins} <= {*_INNER}) for each in linked]

    def _joining(self, join, added, items, given, item, is_mutual):
        """Return the text that joins an item to a given one."""
        if given.table and len(items) == 1 and join != "," and self._chance(0.25):
            self._names_key &= given.kind == item.kind
            if self._slips():
                return f" {join} {added} using (tag)"
            return f" {join} {added} using (k)" if self._chance(0.7) else f" natural {join} {added}"
        condition = self._link(given, item, is_mutual=is_mutual)
        return f" {join} {added} on {condition}" + f" and {self._filter(0, [*items, item])}" * self._chance(0.2)

    # --- selects ---

    def _select(self, depth, kind, naming, only=None):
        """Return a select that `naming` confines. If that is None, a condition on one of its handles does."""
        rng = self._rng
        self._named.append([])
        arms = [self._arm(depth, kind, naming, only) for _ in range(1 + self._chance(0.15))]
        sql = rng.choice([" union ", " union all ", " except ", " intersect "]).join(each.sql for each in arms)
        if self._chance(0.15) if naming else self._slips(0.08):
            sql += (
                f" order by 1 {rng.choice(['', 'desc', 'nulls last'])} limit {rng.choice(['3', '2 offset 1', '1, 4'])}"
            )
        if named := self._named.pop():
            sql = f"with {rng.choice(['', 'recursive '])}{', '.join(named)} {sql}"
        handles = tuple(each for each in arms[0].handles if all(each in arm.handles for arm in arms))
        return _Select(sql, all(each.has_id for each in arms), handles)

    def _arm(self, depth, kind, naming, only):
        """Return a select without UNION and the like."""
        rng = self._rng
        is_anchored = naming != self._naming or not depth or self._chance(0.8)
        text, items, linked = self._from(depth, kind, is_anchored=is_anchored)
        anchor = rng.choice(linked)
        is_inner = not anchor.is_optional
        conditions = [self._filter(depth, items) for _ in range(rng.choice([0, 0, 0, 1, 1, 2]))]
        if self._chance(0.15):
            conditions.append(self._membership(depth, rng.choice(linked)))
        if naming and is_anchored:
            condition = naming(depth, anchor)
            if " on " in text.rpartition(")")[2] and (self._chance(0.3) if is_inner else self._slips(0.3)):
                text += f" and {condition}"
            else:
                conditions.append(condition)
        rng.shuffle(conditions)
        text += f" where {' and '.join(conditions)}" * bool(conditions)
        i = rng.choice(anchor.ids or ["n"])
        columns = {"k": f"{anchor.alias}.k", "i": f"{anchor.alias}.{i}", "tag": f"{rng.choice(items).alias}.tag"}
        partners = [each for each in linked if is_inner and len(linked) == 2 and anchor.table and each.table]
        columns["n"], end, keeps_rows = self._summary(depth, items, anchor, partners, is_free=bool(naming))
        handles = ("k", "i") if i in anchor.handles and (keeps_rows or anchor.table) else ("k",)
        listed = self._listed(columns, anchor, [only] if only else ["k", "i", "n", "tag"])
        sql = f"select {rng.choice(['', '', '', '', 'distinct ', 'all '])}{listed} from {text}{end}"
        if not naming and self._slips(0.08):  # the first column with a name hides the others
            first = rng.choice([f"coalesce({columns['tag']}, 'ada') k", "(select 'ada') 'k'", "'9' collate nocase [k]"])
            sql = f"select {only or 'k, i, n, tag'} from (select {first}, {listed} from {text}{end})"
        elif self._chance(0.05):
            sql = f"select {rng.choice(['*', 'whole.*'])} from ({sql}) whole"
        self._names_key &= anchor.kind == kind
        return _Select(sql, bool(anchor.ids), () if naming else handles)

    def _summary(self, depth, items, anchor, partners, *, is_free):
        """Return a select's column `n`, its clauses after WHERE, and whether no row depends on another.

        Unless it `is_free`, each group or partition has one key.
        """
        rng, alias = self._rng, anchor.alias
        if self._chance(0.65):
            if not is_free and self._slips(0.1):
                forms = [f"(select count({alias}.n))", f"(select sum({alias}.n) from main.plans where n = 0)"]
                return rng.choice([*forms, "count(*)", "rank() over (order by count(*))"]), "", True
            return self._value(depth, items), "", True
        terms = [
            f"{each.alias}.{name}"
            for each in (anchor, *partners)
            for name in ("k", "id")[: 1 + (each.table == "orders")]
        ]
        terms += [f"{alias}.n, {alias}.k"]
        if is_free or self._slips(0.3):
            terms = ["", f"{alias}.n", f"{alias}.tag", f"{alias}.k collate nocase", f"{alias}.k + 0"]
            terms += [f"{each.alias}.{name}" for each in items for name in (*each.ids[-1:], "k")]
        term, value = rng.choice(terms), self._value(0, items, 1)
        call = rng.choice(["count(*)", f"total({value})", f"count(*) filter (where {value})", f"max({alias}.n)"])
        if self._chance(0.55):
            return call, f" group by {term}{' having count(*) < 5' * self._chance(0.2)}" * bool(term), False
        partition, order = f"partition by {term}" * bool(term), f"order by {alias}.n"
        frame = rng.choice(["", "rows between 1 preceding and current row", "groups unbounded preceding exclude ties"])
        if self._chance(0.5):
            return f"{call} over ({partition} {order} {frame})", "", False
        return f"{call} over {rng.choice(['w', f'(w {order} {frame})'])}", f" window v as (), w as ({partition})", False

    def _listed(self, columns, anchor, names):
        """Return a select's list, with the columns of these names."""
        rng, k = self._rng, columns["k"]
        listed = {name: f"({columns[name]}) {rng.choice(['', 'as '])}{name}" for name in names}
        if "k" in names:
            forms = [k, k, f"({k})", f"{k} collate binary", f"{k} 'k'", listed["k"]]
            if self._slips(0.08):
                tag = f"{anchor.alias}.tag"
                forms = [
                    f"coalesce({tag}, {k}) k",
                    f"{k} collate nocase",
                    f"{tag} as k",
                    f"cast({k} as int) k",
                    f"+{k} k",
                ]
            listed["k"] = rng.choice(forms)
        return ", ".join(listed.values())

    # --- writes ---

    def _write(self, depth):
        """Return the statements of a command."""
        rng, item = self._rng, self._table(self._alias(), self._kind())
        target = f"{self._spelled(item.table)} as {item.alias}"
        returning = " returning k, n" * self._chance(0.5)
        match rng.choice(["update", "update", "update from", "delete", "insert", "upsert", "last id"]):
            case "update from":
                self._named.append([])
                text, _, linked = self._from(0, item.kind, is_anchored=True)
                other = rng.choice(linked)
                condition = (
                    f"{self._link(other, item, is_mutual=True)} and {self._naming(0, rng.choice([item, other]))}"
                )
                named = self._named.pop()
                start = f"with {', '.join(named)} " * bool(named)
                return [f"{start}update {target} set n = {item.alias}.end from {text} where {condition}"]
            case "delete" if item.table in ("lines", LOG):
                return [f"delete from {target} where {item.alias}.n = 2 and {self._naming(depth, item)}{returning}"]
            case "insert":
                key, select = (
                    self._key_for(_Item("", self._kinds[LOG])),
                    self._select(depth, self._kind(), self._naming),
                )
                return [f"insert into {LOG} (k, n) select {key}, count(*) % 3 from ({select.sql}){returning}"]
            case "upsert":
                return [self._upsert(depth)]
            case "last id" if self._has_orders:
                return self._uses_of_last_id()
        value, verb = f"({self._value(depth, [item])}) is 1", rng.choice(["update", "update or ignore"])
        assignment = rng.choice([f"n = {value}", f'(n, "end") = ({value}, 1)'])
        condition = f"{self._filter(depth, [item])} and {self._naming(depth, item)}"
        return [f"{verb} {target} set {assignment} where {condition}{returning}"]

    def _upsert(self, depth):
        """Return an upsert of the key's user, whose subqueries are joined to that row."""
        kind = self._kinds["users"]
        key = ":other" if self._slips() else self._key_for(_Item("", kind))
        value = self._subquery(depth, [_Item(self._rng.choice(["excluded", "u"]), kind)])
        returned = self._subquery(0, [_Item("users", kind)])
        conflict = f"on conflict (k) do update set n = ({value}) is 1"
        return f"insert into main.users as u (k, n) values ({key}, 1) {conflict} returning n, {returned}"

    def _uses_of_last_id(self):
        """Return an insert of an order, and a statement that finds that by `last_insert_rowid()`."""
        first = "insert into orders (id, k, code) select :new, k, 'c' || :new from orders where id = :id"
        if self._slips(0.4):
            first = "update orders set n = n where id = :id"
        forms = [
            "select id, k from orders",
            "update orders set n = 2",
            "insert into lines (k, ref) select k, id from orders",
        ]
        return [first, f"{self._rng.choice(forms)} where id = last_insert_rowid()"]


def _as_number(key):
    """Return a key as an integer, if it is the text of one."""
    return int(key) if key.isdigit() and key not in _NO_INTEGERS else key
