//! Runs translated queries on a plain SQLite table.

use rusqlite::Connection;

use super::*;
use crate::value::{Cell, Kind};

const TABLE: &str = r#"PRAGMA case_sensitive_like = ON;
    CREATE TABLE t (age INTEGER, admin BOOLEAN, made TEXT, doc TEXT);
    INSERT INTO t VALUES (36, 1, '2026-03-01T23:30:00-02:00', '{"n": 7, "s": "7", "b": true, "id": 18446744073709551615}')"#;

fn translate(text: &str, values: &[Option<&str>]) -> Result<Translation> {
    let columns = [
        ("age", Kind::Integer),
        ("admin", Kind::Boolean),
        ("made", Kind::Text),
        ("doc", Kind::Text),
    ];
    let columns = columns.map(|(name, kind)| Attribute::new(name, Type::Of(kind)));
    let parameter =
        |text: &Option<&str>| Parameter { text: text.map(str::to_owned), declared: None };
    let parameters: Vec<_> = values.iter().map(parameter).collect();
    Statement::generated(text).translate(&parameters, &|_| Ok(columns.to_vec()))
}

fn database() -> Connection {
    let database = Connection::open_in_memory().unwrap();
    crate::functions::register(&database).unwrap();
    database.execute_batch(TABLE).unwrap();
    database
}

fn evaluate(expression: &str, parameter: &str) -> Result<String> {
    let sql = translate(&format!("SELECT {expression} FROM t"), &[Some(parameter)])?.sql;
    Ok(database().query_row(&sql, [], |row| Ok(Cell::from(row.get_ref(0)?).to_string()))?)
}

#[test]
fn untyped_parameters_take_the_type_of_their_context() {
    for (condition, parameter) in [
        ("admin = $1", "true"),
        ("$1 AND admin", "t"),
        ("NOT age + 1 < $1", "4"),
        ("count(*) > $1", "0"),
        ("2 -$1 = 3", "-1"),
        ("$1 BETWEEN age - 1 AND 100", "40"),
        ("(age + 0, 1) = ($1, 1)", "36"),
        ("$1 IN (SELECT max(age) FROM t)", "36"),
        ("CASE abs(age) WHEN $1 THEN 1 END", "36"),
        ("coalesce($1, age) < 10", "9"),
        ("doc ->> 'n' = $1 AND doc ->> 's' = $1", "7"),
        ("doc ->> 'n' > $1", "6"),
        ("doc ->> 'b' = $1", "true"),
        ("age + 0 = ANY ($1)", r#"{1, "36",NULL}"#),
        ("age <> ALL ($1)", "{}"),
        ("made > $1", "2026-03-02T01:00:00.000+00:00"),
        ("'Émile' ILIKE $1", "ém_le"),
        ("'Émile' ~* $1", r"^é\S"),
        ("$1 = 'it''s; --'", "it's; --"),
    ] {
        assert_eq!(evaluate(condition, parameter).unwrap(), "1", "{condition}");
    }
}

#[test]
fn casts_and_operators_match_postgres() {
    for (expression, expected) in [
        ("CAST(made AS date)", "2026-03-01"),
        ("made::timestamp with time zone", "2026-03-02 01:30:00+00"),
        ("timestamp '2026-01-01T10:00:00.250'", "2026-01-01 10:00:00.25"),
        ("CAST('Yes' AS boolean)::text", "true"),
        ("1 + 2.5::int", "4"),
        ("1.005::numeric(9, 2)", "1.01"),
        ("round(age, -1)", "40"),
        ("age::numeric / 8", "4.5"),
        ("5.5 % 2", "1.5"),
        ("(doc ->> 'b')::text", "true"),
        ("coalesce(age::numeric, 18446744073709551615) || '!'", "36!"),
        ("CAST(made AS varchar(4))", "2026"),
        ("doc ->> 'id'", "18446744073709551615"),
        ("18446744073709551615 > 18446744073709551614", "1"),
        ("-9223372036854775808", "-9223372036854775808"),
        ("substr(made, 1, 4) = 2026", "1"),
        (r#"'{"a": 1, "b": 2}'::jsonb = '{"b":2,"a":1.0}'"#, "1"),
        ("'Annaxb' ILIKE 'an_a.%'", "0"),
        ("'host-12' ~ '-[0-9]+$'", "1"),
        ("NULL !~ 'b'", ""),
        (r"'\x00ff'::bytea", r"\x00ff"),
        (r"E'a\\b\'''c'", r"a\b''c"),
        ("split_part('a/b/c', '/', 2) || split_part('a/b/c', '/', -1)", "bc"),
    ] {
        assert_eq!(
            evaluate(expression, "").unwrap().trim_end_matches(".0"),
            expected,
            "{expression}"
        );
    }
}

#[test]
fn refusals_name_the_construct_or_the_value() {
    for (expression, expected) in [
        ("age > $1", "`maybe` is not a number"),
        ("admin = $1", "`maybe` is not a boolean"),
        ("$2", "there is no parameter $2"),
        ("CAST(made AS integer)", "is not a number"),
        ("sum(made)", "is not a number"),
        ("CAST(made AS time)", "the type time"),
        ("interval '1 day'", "the type interval"),
        ("'01/02/2026'::date", "ISO 8601"),
        ("made::date + 1", "+ on a date"),
        ("age * 9223372036854775807", "64 bits"),
        ("json_extract(doc, '$.id')", "64 bits"),
        ("age > '2026-01-01'", "is not a number"),
        ("doc[1]", "subscript"),
        ("'1' || age + 1", "|| next to +"),
        ("extract(year FROM made)", "EXTRACT"),
        ("DISTINCT ON (age) age", "DISTINCT ON"),
        ("age > ALL (SELECT 1)", "> ALL"),
    ] {
        let error = evaluate(expression, "maybe").unwrap_err().to_string();
        assert!(error.contains(expected), "{expression}: {error}");
    }
}

#[test]
fn types_are_known_without_rows() {
    let text = "WITH c(n) AS (SELECT sum(age) + $1 FROM t WHERE admin = $2) \
                SELECT * FROM c, (SELECT avg(age), max(made::date), age = ANY ($3) FROM t) LIMIT $4";
    let found = translate(text, &[None; 4]).unwrap();
    let kinds: Vec<_> = found.columns.iter().filter_map(|it| it.ty.kind()).collect();
    assert_eq!(kinds, [Kind::Integer, Kind::Real, Kind::Date, Kind::Boolean]);
    assert_eq!(
        found.parameters,
        [PgType::INT8, PgType::BOOL, PgType::INT8_ARRAY, PgType::INT8].map(Some)
    );
}

#[test]
fn sqlite_syntax_keeps_its_names_and_values() {
    let database = database();
    let run = |sql: &str| {
        let row = database.query_row(sql, [], |row| Ok(format!("{row:?}")));
        row.unwrap_or_else(|error| panic!("{sql}: {error}"))
    };
    for text in [
        "SELECT [age], `AGE` x, t.*, 0x10, ~age & 7, x'00', age+1, /* ~ */ 'a::b $1' FROM main.t LIMIT 0, 1",
        "SELECT age == 36, age NOT NULL, age ISNULL, age IS NOT DISTINCT FROM 1, CAST(1.7 AS INTEGER) FROM t",
        "SELECT sum(age) FILTER (WHERE admin) OVER (w ROWS BETWEEN 1 PRECEDING AND CURRENT ROW) FROM t WINDOW w AS (ORDER BY made)",
        "SELECT * FROM (t a NATURAL JOIN t b) LEFT OUTER JOIN t c USING (age) ORDER BY age",
        "WITH v AS NOT MATERIALIZED (VALUES (36), (2)) SELECT age IN v, age IN (), 'A' = 'a' COLLATE NOCASE FROM t",
        "SELECT 1 WHERE 1 IN (SELECT 1 WHERE (1, 2) IN (SELECT 1, 2)) UNION ALL SELECT 'x'",
        "SELECT group_concat(DISTINCT age ORDER BY age DESC) n, 'a%' LIKE 'a!%' ESCAPE '!' FROM t HAVING n NOT GLOB 'x'",
    ] {
        assert_eq!(run(&translate(text, &[]).unwrap().sql), run(text));
    }
}

#[test]
fn depth_and_size_are_bounded() {
    let check = || {
        for open in ["(", "- ", "(SELECT ", "* FROM (SELECT ", "abs("] {
            let error = evaluate(&open.repeat(1000), "").unwrap_err();
            assert!(error.to_string().contains("nested"), "{open}: {error}");
        }
        let error = evaluate(&"$1 || ".repeat(100), &"x".repeat(1 << 20)).unwrap_err();
        assert!(error.to_string().contains("too large"), "{error}");
    };
    let thread = std::thread::Builder::new().stack_size(crate::query::STACK_BYTES);
    thread.spawn(check).unwrap().join().unwrap();
}
