//! The subset of the Postgres catalog that clients need to list tables and columns. It is built only for
//! queries that refer to it.

use std::collections::HashMap;

use quorate_proto::v1;
use rusqlite::Connection;
use rusqlite::types::Value;

use crate::error::SqlError;
use crate::functions::PURE;
use crate::reader::Reader;
use crate::settings::{SERVER_VERSION, Settings};
use crate::text::{Statement, kind_of_type};
use crate::value::Kind;

/// The first OID that Postgres assigns to user-defined objects.
const OID_FIRST: i64 = 16_384;
/// Catalog tables for features that Quorate does not have.
const UNSUPPORTED_TABLES: [&str; 10] = [
    "pg_constraint",
    "pg_index",
    "pg_inherits",
    "pg_opclass",
    "pg_policy",
    "pg_proc",
    "pg_publication",
    "pg_roles",
    "pg_statistic_ext",
    "pg_trigger",
];
/// Functions that return NULL: they describe missing features, or sizes, which are unknown.
const ALWAYS_NULL: [&str; 10] = [
    "array_to_string",
    "col_description",
    "obj_description",
    "pg_advisory_unlock_all",
    "pg_get_constraintdef",
    "pg_get_expr",
    "pg_get_serial_sequence",
    "pg_size_pretty",
    "pg_table_size",
    "shobj_description",
];
const ALWAYS_TRUE: [&str; 5] = [
    "has_schema_privilege",
    "has_table_privilege",
    "pg_collation_is_visible",
    "pg_table_is_visible",
    "pg_type_is_visible",
];
const ALWAYS_TEXT: [(&str, &str); 7] = [
    ("current_catalog", "quorate"),
    ("current_database", "quorate"),
    ("current_schema", "public"),
    ("current_user", "quorate"),
    ("pg_encoding_to_char", "UTF8"),
    ("pg_get_userbyid", "quorate"),
    ("session_user", "quorate"),
];

/// Whether the keyspace is exposed as a table. Keyspaces served by the etcd API are not.
pub(crate) fn is_table(keyspace: &v1::Keyspace) -> bool {
    keyspace.options.as_ref().is_none_or(|options| options.api != "etcd")
}

/// Whether a query refers to an `UNSUPPORTED_TABLES` table (indexes, constraints and so on). Clients write such queries
/// with arrays and other syntax that SQLite cannot parse, and the result is known to be empty.
pub(crate) fn uses_unsupported_table(statement: &Statement) -> bool {
    statement.mentions(|name| UNSUPPORTED_TABLES.contains(&name))
}

/// An equivalent for a driver's catalog query that cannot be translated.
pub(crate) fn replacement(statement: &Statement) -> Option<Statement> {
    let mentions = |names: [&str; 2]| names.iter().all(|it| statement.mentions(|name| name == *it));
    if mentions(["typeinfo_tree", "pg_range"]) {
        return Some(Statement::generated(include_str!("array_types.sql")));
    }
    // JDBC lists all types, or one, in the order of a search path that it expands with array functions.
    mentions(["typinput", "array_upper"]).then(|| {
        let filter = if statement.parameter_count() > 0 { "WHERE oid = $1" } else { "" };
        Statement::generated(&format!(
            "SELECT typelem <> 0 AS is_array, typtype, typname, oid FROM pg_type {filter}"
        ))
    })
}

/// Registers `current_setting`, and a `set_config` that accepts only the current value.
pub(crate) fn register_settings(
    database: &Connection,
    settings: &Settings,
) -> rusqlite::Result<()> {
    for (name, arguments) in [("current_setting", 1), ("set_config", 3)] {
        let settings = settings.clone();
        database.create_scalar_function(name, arguments, PURE, move |call| {
            let value = settings.show(&call.get::<String>(0)?);
            let value = value
                .map_err(|error| rusqlite::Error::UserFunctionError(error.to_string().into()))?;
            if arguments > 1 && call.get::<String>(1)? != value {
                return Err(rusqlite::Error::UserFunctionError(
                    "set_config cannot change a setting; use SET".into(),
                ));
            }
            Ok(value)
        })?;
    }
    Ok(())
}

/// Creates the parts of the catalog that the statements refer to.
pub(crate) fn register(
    database: &Connection,
    reader: &Reader,
    statements: &[&Statement],
) -> Result<(), SqlError> {
    let names = |predicate: fn(&str) -> bool| statements.iter().any(|it| it.mentions(predicate));
    for (name, text) in ALWAYS_TEXT {
        database.create_scalar_function(name, -1, PURE, move |_| Ok(text))?;
    }
    let version = format!("PostgreSQL {SERVER_VERSION} (Quorate, SQLite {})", rusqlite::version());
    database.create_scalar_function("version", 0, PURE, move |_| Ok(version.clone()))?;
    let uses_information_schema = names(|name| name == "information_schema");
    if !uses_information_schema && !names(|name| name.starts_with("pg_")) {
        return Ok(());
    }
    database.execute_batch(include_str!("tables.sql"))?;
    // Listing columns requires sampling the values of every keyspace.
    let has_columns = names(|name| matches!(name, "pg_attribute" | "columns"));
    let oids = populate(database, reader, has_columns)?;
    if uses_information_schema {
        database.execute_batch(include_str!("information_schema.sql"))?;
    }
    Ok(register_functions(database, oids)?)
}

/// Populates the catalog tables. Returns the OID of each keyspace's table, by name.
fn populate(
    database: &Connection,
    reader: &Reader,
    has_columns: bool,
) -> Result<HashMap<String, i64>, SqlError> {
    for kind in Kind::ALL {
        let insert = "INSERT INTO pg_type (oid, typname, sql_name, typarray, typelem, typinput) \
                      VALUES (?1, ?2, ?3, ?4, 0, ''), (?4, '_' || ?2, ?3 || '[]', 0, ?1, 'pg_catalog.array_in')";
        let (scalar, array) = (kind.postgres(), kind.postgres_array());
        database.execute(insert, (scalar.oid(), scalar.name(), kind.name(), array.oid()))?;
    }
    let mut oids = HashMap::new();
    for keyspace in reader.keyspaces().iter().filter(|it| is_table(it)) {
        let (oid, name) = (OID_FIRST + i64::from(keyspace.id), keyspace.name.as_str());
        database.execute("INSERT INTO pg_class (oid, relname) VALUES (?, ?)", (oid, name))?;
        oids.insert(name.to_owned(), oid);
        if !has_columns {
            continue;
        }
        for ((name, kind), number) in reader.schema(name)?.columns().zip(1..) {
            let insert = "INSERT INTO pg_attribute (attrelid, attnum, attname, atttypid, attnotnull) \
                          VALUES (?, ?, ?, ?, ?)";
            let kind = kind.unwrap_or(Kind::Text).postgres().oid();
            database.execute(insert, (oid, number, name, kind, number == 1))?;
        }
    }
    Ok(oids)
}

fn register_functions(database: &Connection, oids: HashMap<String, i64>) -> rusqlite::Result<()> {
    for name in ALWAYS_NULL {
        database.create_scalar_function(name, -1, PURE, |_| Ok(Value::Null))?;
    }
    for name in ALWAYS_TRUE {
        database.create_scalar_function(name, -1, PURE, |_| Ok(true))?;
    }
    database.create_scalar_function("format_type", 2, PURE, |call| {
        let oid = call.get::<u32>(0).ok();
        let kind = Kind::ALL.into_iter().find(|kind| Some(kind.postgres().oid()) == oid);
        Ok(kind.map(Kind::name))
    })?;
    database.create_scalar_function("to_regtype", 1, PURE, |call| {
        let name = call.get::<String>(0).ok();
        let kind = name.and_then(|name| kind_of_type(name.split(' ').next()?));
        Ok(kind.map(|kind| kind.postgres().oid()))
    })?;
    database.create_scalar_function("to_regclass", 1, PURE, move |call| {
        Ok(match call.get::<Value>(0)? {
            Value::Text(name) => {
                let name = name.replace('"', "");
                let oid = oids.get(name.trim_start_matches("public."));
                oid.map_or(Value::Null, |oid| Value::Integer(*oid))
            }
            other => other,
        })
    })
}
