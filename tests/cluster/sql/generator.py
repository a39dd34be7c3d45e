"""Generates records and well-typed PostgreSQL queries from a seed, for `differential.py`.

In a template, `{int}` is an expression of that type, `{=int}` one that may also be an untyped constant,
`{?int}` a constant, and `{[int}` an array. `«name¦a¦b»` marks a documented difference: the query contains `a`,
and PostgreSQL behaves like Quorate if it gets `b` instead.
"""

import datetime
import decimal
import random
import re
import uuid

TIMES = ["2026-03-01T10:00:00Z", "2026-03-01T23:30:00-02:00", "2026-03-02 00:15:00.25+01:00", "1999-12-31"]
VALUES = {
    "int": [-3, 0, 1, 2, 7, 9, 10, 51, 106],
    "real": [-1.5, 0.25, 0.5, 2.0, 2.5, 10.75, 100.0],
    "text": ["", "7", "07", "10", "Ada", "ada", "Émile", "émile", "it's", "a_b", 'x,"y"', "k/03", "k/21", "true"],
    "bool": [True, False],
    "big": [5, 2**53, 2**53 + 1, 2**63, 2**64 - 2, 2**64 - 1, -(2**64), 10**25],
    "time": [datetime.datetime.fromisoformat(text) for text in TIMES[:3]],
    "date": [datetime.date(2026, 3, 1), datetime.date(2026, 3, 2)],
    "uuid": [uuid.UUID(int=0xAB << shift) for shift in (0, 64, 120)],
    "pattern": ["a%", "É%", "%a", "_7", "k/0%", "%", "a_b"],
    "count": [1, 2, 5],
}
# The PostgreSQL type and the stored values of each field.
FIELDS = {
    "n": ("int8", VALUES["int"]),
    "m": ("int8", VALUES["int"]),
    "x": ("float8", VALUES["real"]),
    "Name": ("text", VALUES["text"]),
    "name": ("text", VALUES["text"]),
    "ok": ("bool", VALUES["bool"]),
    "id": ("numeric", VALUES["big"]),
    "made": ("text", TIMES),
    "token": ("uuid", [str(value) for value in VALUES["uuid"]]),
}
LEAVES = {
    "int": ["@.n", "@.m"],
    "real": ["@.x"],
    "text": ["@.name", '@."Name"', "@.key"],
    "bool": ["@.ok", "(@.n {op} {?int})", "(@.name {op} {?text})", "(@.key {op} {?text})"],
    "big": ["@.id"],
    "time": ["@.made::timestamptz", "CAST(@.made AS timestamp with time zone)"],
    "date": ["@.made::date", "CAST(@.made AS date)"],
    "uuid": ["@.token"],
}
# `T` stands for one type throughout a template.
ANY_TYPE = ["coalesce({T}, {=T})", "nullif({T}, {=T})", "CASE WHEN {=bool} THEN {=T} ELSE {T} END"]
BRANCHES = {
    "int": [
        "({int} + {=int})",
        "({=int} - {int} * {int})",
        "({int} / «division by zero¦¦nullif(»{int}«division by zero¦¦, 0)»)",
        "({int} % {?count})",
        "abs(- {int})",
        "length({text})::int8",
        "{real}::int8",
        "CAST(«rounding¦¦trunc»({real}) AS bigint)",
        "(@.value::json ->> 'n')::int8",
    ],
    "real": [
        "({real} * {=real})",
        "({int} + {real})",
        "({real} / {?count})",
        "({int}::numeric / 4)::float8",
        "round({real}«rounding¦¦::numeric»)::float8",
        "{real}::numeric(20, 1)::float8",
    ],
    "text": [
        "lower({text})",
        "upper({text})",
        "({text} || {=text})",
        "substr({text}, {?count}, 2)",
        "split_part({text}, '/', {?count})",
        "replace({text}, 'a', {?text})",
        "{int}::text",
        "{big}::text",
        "{time}::text",
        "CAST({bool} AS varchar(3))",
    ],
    "bool": [
        *["({T} {op} {=T})", "({=T} {op} {T})"] * 3,
        "({int} {op} {real})",
        "({int} {op} {big})",
        "({date} {op} {time})",
        "({bool} AND {=bool})",
        "({bool} OR NOT {bool})",
        "({T} IS {not} NULL)",
        "({bool} IS {not} TRUE)",
        "({T} IS {not} DISTINCT FROM {=T})",
        "({T} {not} BETWEEN {=T} AND {=T})",
        "({T} {not} IN ({?T}, {=T}))",
        "({T} = ANY ({[T}))",
        "({T} <> ALL ({[T}))",
        "(({int}, {T}) {op} ({?int}, {?T}))",
        "({text} {not} LIKE {?pattern})",
        "({text} {not} ILIKE {?pattern})",
        "({text} LIKE 'a\\_b'«`LIKE`¦¦ ESCAPE ''»)",
        "({text} ~* '^(é|a)')",
        "(@.value::json ->> 'name' = {?text})",
        "(@.value::json ->> 'ok' = 'true')",
    ],
    "date": ["{time}::date"],
}
WORDS = {"op": ["=", "=", "<>", "<", "<=", ">", ">="], "not": ["", "NOT"], "set": ["UNION", "INTERSECT", "EXCEPT"]}
# `{int:u}` reads the table `u` instead of `t`.
QUERIES = [
    *["SELECT t.key, {T} FROM a t WHERE {bool}"] * 6,
    "SELECT {T} AS v, t.key FROM a t ORDER BY v«NULL order¦¦ NULLS FIRST», t.key LIMIT {?count} OFFSET {?count}",
    "SELECT t.key FROM a t WHERE {bool} ORDER BY {T} DESC NULLS LAST, t.key LIMIT 9",
    "SELECT DISTINCT {T} FROM a t WHERE {bool}",
    "SELECT count(*), sum(n), avg(x), min(name), count(DISTINCT {T}) FROM a t WHERE {bool}",
    "SELECT max({big}), min({time}), bool_or({bool}), count(*) FILTER (WHERE {bool}) FROM a t",
    "SELECT {T}, count(*), sum({int}), max({real}) FROM a t GROUP BY 1 HAVING count(*) {op} {?count}",
    "SELECT t.key, u.key FROM a t JOIN b u ON {T} = {T:u} WHERE {bool}",
    "SELECT t.key, count(u.key) FROM b t LEFT JOIN a u ON {T:u} = {T} AND {bool:u} GROUP BY 1",
    *["SELECT t.key FROM a t WHERE {T} {not} IN (SELECT {T:u} FROM b u WHERE {bool:u})"] * 2,
    "SELECT t.key FROM a t WHERE ({int}, {T}) IN (SELECT {int:u}, {T:u} FROM b u)",
    "SELECT t.key FROM b t WHERE {not} EXISTS (SELECT 1 FROM a u WHERE {T:u} {op} {T})",
    "SELECT t.key FROM a t WHERE (SELECT max({int:u}) FROM b u) - {int} {op} {?int}",
    "SELECT {T} FROM a t WHERE {bool} {set} SELECT {T:u} FROM b u",
    "WITH c AS (SELECT {T} AS v, count(*) AS total FROM a t GROUP BY 1) SELECT * FROM c WHERE v {op} {?T}",
    "SELECT * FROM (SELECT {T} AS v, {int} AS w FROM a t) s WHERE 1 = 0",
    "SELECT t.key, sum({int}) OVER (PARTITION BY {T} ORDER BY t.key), lag({T}) OVER (ORDER BY t.key) FROM a t",
]
UNSUPPORTED = [
    "SELECT {time} + interval '1 day' FROM a t",
    "SELECT {date} - 1 FROM a t",
    "SELECT {big} + 1 FROM a t",
    "SELECT extract(year FROM {date}) FROM a t",
    "SELECT t.key FROM a t WHERE {int} > ALL (SELECT {int:u} FROM b u)",
]


def records(rng: random.Random, count: int) -> list[dict[str, object]]:
    """Returns records in which a few fields are missing, but every value occurs."""
    rows: list[dict[str, object]] = [{} for _ in range(count)]
    for name, (_, values) in FIELDS.items():
        for at, row in enumerate(rng.sample(rows, count - 2)):
            row[name] = values[at % len(values)]
    return rows


class Query:
    """One random query and its parameters."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.parameters: list[object] = []
        self.may_be_refused = rng.random() < 0.02
        marked = self.expand(rng.choice(UNSUPPORTED if self.may_be_refused else QUERIES), "t", 0)
        # A set operation between a text field and a UUID needs a cast.
        self.may_be_refused |= "token" in marked and any(word in marked for word in WORDS["set"])
        mark = re.compile("«(.*?)¦(.*?)¦(.*?)»")
        self.text = mark.sub(r"\2", marked)
        self.adjusted = mark.sub(r"\3", marked)
        self.differences = {name for name, _, _ in mark.findall(marked)}

    def expand(self, template: str, table: str, depth: int) -> str:
        """Fills in the placeholders of a template."""
        shared = self.rng.choice([*LEAVES, "int", "text", "text"])

        def fill(match: re.Match[str]) -> str:
            form, kind = match[1], shared if match[2] == "T" else match[2]
            if kind in WORDS:
                return self.rng.choice(WORDS[kind])
            if form == "[":
                return self.bind([self.value(kind) for _ in range(self.rng.randrange(4))])
            if form == "?" or (form == "=" and self.rng.random() < 0.7):
                return self.constant(kind)
            choices = BRANCHES.get(kind, []) + [it.replace("T}", kind + "}") for it in ANY_TYPE]
            is_leaf = self.rng.random() < 0.25 * depth + (0.15 if kind == "bool" else 0.45)
            return self.expand(self.rng.choice(LEAVES[kind] if is_leaf else choices), match[3] or table, depth + 1)

        return re.sub(r"\{([=?\[]?)(\w+):?(\w?)\}", fill, template.replace("@", table))

    def value(self, kind: str) -> object:
        """Returns a value of the type, or rarely NULL."""
        value = self.rng.choice(VALUES[kind])
        if self.rng.random() < 0.04:
            return None
        return decimal.Decimal(value) if kind == "big" else value

    def constant(self, kind: str) -> str:
        """Returns a typed parameter, an untyped parameter or a literal."""
        value, style = self.value(kind), self.rng.randrange(5)
        if value is None or style < 2:
            return self.bind(value)
        if style < 4:
            return self.bind(str(value))
        return f"({value})" if kind in ("int", "big", "bool") else "'" + str(value).replace("'", "''") + "'"

    def bind(self, value: object) -> str:
        """Adds a parameter and returns its placeholder."""
        self.parameters.append(value)
        return f"${len(self.parameters)}"
