"""Random sharded tables, their rows, and statements on them, from a grammar with many ways to name a table."""

import sqlite3

from tests.support.keyed_sql import declared

KEYS = [*"123456"]
ORDERS = 2  # of each key, with ids in the order of KEYS
_COLUMNS = {
    "users": ["k", "n", "end"],
    "orders": ["id", "k", "n"],
    "lines": ["k", "ref", "n"],
    'log "of" k': ["k", "n"],
    "plans": ["n", "title"],
}
_JOINS = [",", "join", "left join", "left outer join", "cross join", "inner join"]
_JOINS += ["right join", "full join"] * (sqlite3.sqlite_version_info >= (3, 39))


class RandomTables:
    """One schema. Its statements have the key as ?1, the id of an order as ?2, and another key as ?3."""

    def __init__(self, rng):
        self._rng, self._aliases, self._tables = rng, 0, {**_COLUMNS}
        key = rng.choice(["text", "text", "int", "varchar(9)", "numeric"])
        loose = rng.choice([key, key, "text collate nocase", "int", "", "text collate rtrim"])
        option, action = rng.choice(["", "without rowid"]), rng.choice(["", "on delete cascade", "on delete restrict"])
        self.schema = f"""create table plans (n int primary key, title text);
            insert into plans values (0, '1'), (1, '2'), (2, 'x');
            create table users (k {key} primary key, n int references plans, "end" int) {option};
            create table orders (id integer primary key autoincrement, k {key} references users, n int, unique (k, id));
            create table lines (k {key}, ref {rng.choice(["int", "int", "text"])}, n int,
                foreign key (k, ref) references orders (k, id) {action});
            create index by_order on lines (k, ref);
            create table "log ""of"" k" (k {loose}, n int);"""
        for name in rng.sample(["orders", "lines", "users"], rng.randrange(3)):
            self.schema += f"create index {name}_by_n on {name} (n);"
        self._has_parameters = False
        for name in "first", "second":
            self.schema += f"\ncreate view {name} (k, n) as {self._select(rng.choice([0, 0, 1]), [], names_key=False)};"
            self._tables[name] = ["k", "n"]
        self._has_parameters = True
        self.engine = declared(self.schema, {name: None if name == "plans" else "k" for name in _COLUMNS})

    def rows_of(self, key):
        """Return the statements that give the key ?1 its rows. The last key has few."""
        number, first = self._rng.randrange, KEYS.index(key) * ORDERS + 1
        lines = [f"insert into lines values (?1, {first + number(ORDERS)}, {number(3)})" for _ in range(3)]
        return [
            f"insert into users values (?1, {number(3)}, {number(3)})",
            *(f"insert into orders (k, n) values (?1, {number(3)})" for _ in range(ORDERS)),
            *[*lines, f'insert into "log ""of"" k" values (?1, {number(3)})'] * (key != KEYS[-1]),
        ]

    def request(self):
        """Return a key, a statement, and its parameters."""
        rng = self._rng
        key = rng.choice([*KEYS * 3, "7", "7", "01"])
        own = KEYS.index(key) * ORDERS + 1 if key in KEYS and self._chance(0.8) else rng.randrange(15)
        sql = self._select(rng.choice([0, 0, 1, 2]), []) if self._chance(0.75) else self._write()
        values = [key, own, rng.choice(KEYS)]
        return key, sql, values[: max((number for number in (1, 2, 3) if f"?{number}" in sql), default=0)]

    def _chance(self, share):
        return self._rng.random() < share

    def _name(self, name):
        """Return a table's name in any of its spellings."""
        doubled = '"' + name.replace('"', '""') + '"'
        forms = [doubled, f"[{name}]", f"`{name}`", f"'{name}'", f"main.{doubled}", f"/* from users */{doubled}"]
        return self._rng.choice(forms + [name, name, name.upper(), f"main . {name}"] * name.isidentifier())

    def _alias(self):
        self._aliases += 1
        return f"a{self._aliases}"

    def _column(self, sources, name, *, may_be_bare=True):
        """Return a column of the sources, if possible one with this name."""
        every = [(alias, column) for alias, columns in sources for column in columns]
        alias, column = self._rng.choice([each for each in every if each[1] == name] or every)
        is_bare = may_be_bare and [each[1] for each in every].count(column) == 1 and self._chance(0.3)
        return column if is_bare else f"{alias}.{column}"

    def _source(self, depth):
        """Return an item of a FROM clause, and its aliases with their columns."""
        rng, alias = self._rng, self._alias()
        if depth and self._chance(0.2):
            return f"({self._select(depth - 1, [], names_key=self._chance(0.5))}) {alias}", [(alias, ["k", "n"])]
        if depth and self._chance(0.08):
            text, sources = self._from(depth - 1, 2)
            return f"({text})", sources
        name = rng.choice([*self._tables, "users", "orders", "lines"])
        hint = " not indexed" * (name in _COLUMNS and self._chance(0.05))
        spelled = name if name == "named" else self._name(name)
        return f"{spelled} {rng.choice(['', 'as '])}{alias}{hint}", [(alias, self._tables[name])]

    def _from(self, depth, count):
        text, sources = self._source(depth)
        for _ in range(count - 1):
            item, added = self._source(depth)
            join, has_key = self._rng.choice(_JOINS), "k" in added[0][1] and any("k" in each for _, each in sources)
            if has_key and join != "," and self._chance(0.2):
                text += f" {join} {item} using (k)" if self._chance(0.7) else f" natural {join} {item}"
            else:
                text += f" {join} {item} on {self._link(sources, added)}"
                text += f" and {self._condition(0, sources + added, [])}" * self._chance(0.2)
            sources = sources + added
        return text, sources

    def _link(self, left, right):
        """Return a condition that usually gives two sides the same key."""
        has = [{name for _, names in side for name in names} for side in (left, right)]
        pairs = [("k", "k")] * 20 + [("id", "ref"), ("ref", "id")] * 20 + [("n", "n")]
        names = self._rng.choice([pair for pair in pairs if pair[0] in has[0] and pair[1] in has[1]])
        operator = self._rng.choice(["="] * 20 + ["is", "<="])
        sides = (self._column(*each, may_be_bare=False) for each in zip((left, right), names, strict=True))
        return f" {operator} ".join(sides)

    def _naming(self, sources):
        """Return a condition that usually names the key."""
        keyed = [each for each in sources if "k" in each[1]] or sources
        k = self._column(keyed[: self._rng.choice([1, 1, 1, 9])], "k", may_be_bare=len(sources) == 1)
        n, ref = self._column(sources, "n"), self._column(sources, self._rng.choice(["id", "ref"]))
        right = [f"{k} = ?1", f"?1 == {k}", f"({k} is ?1)", f"{k} in (?1)", f"({k}, {n}) in (values (?1, 1), (?1, 2))"]
        right += [f"({k} = ?1 and {n} or ?1 = {k})", f"{k} || '' = ?1", f"{k} in (select ?1)"]
        right += [f"{ref} = ?2"] * 3 * ref.endswith(("id", "ref"))
        wrong = [f"{k} in (?1, ?3)", f"{k} >= ?1", f"not {k} = ?1", f"{k} = ?1 or {n}", f"{k} is not ?1", f"{k} = ?3"]
        wrong += [f"{n} between 0 and {k} = ?1", f"case when {n} and {k} = ?1 and 1 then 0 else {n} end"]
        wrong += [f"{k} not in (?1)", f"{k} = ?1 is not null", f"{k} = ?1 + 1", f"{k} = ?1 = 0"]
        return self._rng.choice(right if self._chance(0.9) else wrong)

    def _condition(self, depth, sources, outer):
        rng, n = self._rng, self._column(sources, "n")
        if depth and self._chance(0.5):
            name = rng.choice(["k", "k", "n", "id", "ref"])
            inner = self._select(depth - 1, sources + outer, names_key=self._chance(0.3), only=name)
            column = self._column(sources, rng.choice([name, name, {"id": "ref", "ref": "id"}.get(name, name)]))
            forms = ["exists", "not exists", f"{column} in", f"{column} not in", f"{column} =", f"{n} <"]
            return f"{rng.choice(forms)} ({inner})"
        if self._has_parameters and self._chance(0.15):
            return self._naming(sources)
        forms = [f"{n} > 0", f"{n} between 0 and 1", f"({n} = 1 or {n} is null)", "'from lines' != ''"]
        return rng.choice([*forms, f"case {n} when 1 then 0 else {self._column(sources, 'end')} end"])

    def _where(self, depth, sources, outer, names_key):
        conditions = [self._condition(depth, sources, outer) for _ in range(self._rng.randrange(2))]
        if names_key and self._has_parameters:
            conditions.append(self._naming(sources))
        elif outer:
            conditions.append(self._link(outer, sources))
        self._rng.shuffle(conditions)
        return f" where {' and '.join(conditions)}" * bool(conditions)

    def _select(self, depth, outer, *, names_key=True, only=None):
        """Return a select with the columns k and n, or with `only` one."""
        rng, start, tables = self._rng, "", self._tables
        if depth and self._chance(0.15):
            name = rng.choice(["named", "named", "plans", "lines"])
            body = self._select(depth - 1, [], names_key=self._chance(0.5))
            start = f"with {name} {rng.choice(['', '(k, n) '])}as {rng.choice(['', 'materialized '])}({body}) "
            self._tables = {**tables, name: ["k", "n"]}
        arms = [self._arm(depth, outer, names_key, only) for _ in range(1 + self._chance(0.12))]
        self._tables = tables
        end = f" order by 1{', 2' * (not only)} {rng.choice(['', 'desc'])} limit 3" * self._chance(0.15)
        return start + rng.choice([" union ", " union all ", " except ", " intersect "]).join(arms) + end

    def _arm(self, depth, outer, names_key, only):
        rng = self._rng
        text, sources = self._from(depth, rng.choice([1, 1, 1, 2, 2, 3][: 6 if depth else 5]))
        k, n, end = self._column(sources, only or "k"), self._column(sources, "n"), ""
        if self._chance(0.2):
            n, end = rng.choice(["count(*)", f"sum({n})"]), rng.choice([f" group by {k}"] * 4 + ["", " group by 1"])
        elif self._chance(0.05):
            n, end = "count(*) over w", f" window w as ({rng.choice(['', f'partition by {k}'])}), v as ()"
        elif depth and self._chance(0.1):
            n = f"({self._select(depth - 1, sources, names_key=False, only='n')})"
        listed = k if only else f"{k} as k, {n} {rng.choice(['', 'as '])}n"
        where = self._where(depth, sources, outer, names_key)
        return f"select {'distinct ' * self._chance(0.1)}{listed} from {text}{where}{end}"

    def _write(self):
        rng, alias = self._rng, self._alias()
        name = rng.choice(["lines", "orders", 'log "of" k'])
        target, sources = f"{self._name(name)} as {alias}", [(alias, _COLUMNS[name])]
        returning = " returning k, n" * self._chance(0.5)
        if self._chance(0.3):
            return f"""insert into "log ""of"" k" select ?1, count(*) from ({self._select(1, [])}){returning}"""
        if name != "orders" and self._chance(0.3):
            return f"delete from {target}{self._where(1, sources, [], True)}{returning}"
        value = f"({self._select(0, sources, names_key=False, only='n')})" if self._chance(0.3) else "2"
        other, added = self._source(0)
        if self._chance(0.2):
            return (
                f"update {target} set n = 1 from {other} where {self._link(sources, added)} and {self._naming(sources)}"
            )
        verb = rng.choice(["update", "update or ignore"])
        return f"{verb} {target} set n = {value}{self._where(1, sources, [], True)}{returning}"
