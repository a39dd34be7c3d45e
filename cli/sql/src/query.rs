//! Runs one query on its own thread, in its own in-memory SQLite database that contains only this crate's
//! tables. An unread result therefore does not block other queries of the session.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use rusqlite::Connection;
use rusqlite::config::DbConfig;
use tokio::sync::mpsc;

use crate::error::SqlError;
use crate::reader::Reader;
use crate::rows::{QueryHandle, QueryMessage, Rows};
use crate::settings::Settings;
use crate::table::{self, Groups, Plan};
use crate::text::{
    Attribute, Parameter, Statement, Translation, Type, grouping, quote_name, read_only_error,
};
use crate::value::{Cell, Column, Kind, Row};
use crate::{catalog, functions};

const BATCH_MAX_ROWS: usize = 1000;
const BATCH_MAX_BYTES: usize = 1 << 20;
/// Maximum size of a translated query that is analyzed for aggregate pushdown.
const PUSHDOWN_MAX_BYTES: usize = 1 << 20;
/// Number of SQLite VM steps between checks for cancellation.
const CANCEL_STEPS: i32 = 10_000;
/// Stack size of a query thread. SQLite plans nested expressions recursively.
pub(crate) const STACK_BYTES: usize = 16 << 20;
/// Sorts and temporary tables spill to disk above 16 MiB each. `LIKE` is case-sensitive, so that a pattern's
/// prefix maps to a span of keys.
const PRAGMAS: &str =
    "PRAGMA temp_store = FILE; PRAGMA cache_size = -16384; PRAGMA case_sensitive_like = ON";
/// Precedes the plan number in a line of SQLite's `EXPLAIN QUERY PLAN` output.
const PLAN_MARK: &str = " VIRTUAL TABLE INDEX ";

/// The output to produce for a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum QueryOutput {
    Rows,
    /// Only the columns, without running the query.
    Columns,
    Plan,
}

/// A query and the session state that it needs.
#[derive(Clone)]
pub(crate) struct Query {
    pub(crate) statement: Statement,
    pub(crate) parameters: Vec<Parameter>,
    pub(crate) settings: Settings,
    /// Whether a comparison is a boolean in the result, rather than 0 or 1.
    pub(crate) has_boolean_conditions: bool,
    /// The session's views: each one's name, and its definition starting at that name.
    pub(crate) views: Vec<(String, Statement)>,
    pub(crate) output: QueryOutput,
}

/// Limits SQLite's total memory for all queries of this process, in bytes. A query that needs more fails with
/// [`SqlError::Memory`]. The limit can later be lowered, but not raised.
///
/// # Errors
///
/// There is not enough memory to set the limit.
pub fn limit_memory(bytes: u64) -> Result<(), SqlError> {
    let bytes = i64::try_from(bytes).unwrap_or(i64::MAX);
    Ok(Connection::open_in_memory()?.pragma_update(None, "hard_heap_limit", bytes)?)
}

impl Query {
    /// Starts the query and waits for its first rows.
    pub(crate) async fn start(self, reader: Reader) -> Result<Rows, SqlError> {
        let (sender, parts) = mpsc::channel(1);
        let reader = Arc::new(reader);
        let limit = self.settings.statement_timeout;
        let running = QueryHandle {
            messages: parts,
            reader: Arc::clone(&reader),
            has_ended: false,
            time_left: if limit.is_zero() { Duration::MAX } else { limit },
        };
        let work = move || {
            let send = |part| sender.blocking_send(Ok(part)).map_err(|_| SqlError::Cancelled);
            let end = self.run(&reader, &send).map(|()| QueryMessage::End);
            // The receiver may already have been dropped.
            let _ =
                sender.blocking_send(end.map_err(|error| reader.take_failure().unwrap_or(error)));
        };
        let thread = std::thread::Builder::new().name("query".to_owned());
        let started = thread.stack_size(STACK_BYTES).spawn(work);
        started.map_err(|error| SqlError::Local(format!("cannot start a thread: {error}")))?;
        Rows::from_query(running).await
    }

    fn run(
        &self,
        reader: &Arc<Reader>,
        send: &dyn Fn(QueryMessage) -> Result<(), SqlError>,
    ) -> Result<(), SqlError> {
        let database = self.open(reader)?;
        let prepared = self.translate(&database, reader);
        let prepared = prepared.and_then(|it| Ok((database.prepare(&it.sql)?, it)));
        let (mut prepared, translation) = match prepared {
            Err(_) if catalog::uses_unsupported_table(&self.statement) && !reader.has_failed() => {
                let items = self.statement.item_names().into_iter();
                return send(QueryMessage::Columns(items.map(|it| text_column(&it)).collect()));
            }
            other => other?,
        };
        if !prepared.readonly() {
            return Err(read_only_error("a query that writes"));
        }
        let expected_columns = self.expected_columns(&prepared, &translation.columns);
        let sql = translation.sql;
        if self.output != QueryOutput::Rows {
            send(QueryMessage::Parameters(translation.parameters))?;
        }
        if self.output == QueryOutput::Columns {
            return send(QueryMessage::Columns(columns(&expected_columns, &[])));
        }
        let (mut lines, plans) = explain(&database, &sql, reader)?;
        let mut pushdown = self.prepare_pushdown(&database, &sql, &plans, reader)?;
        if self.output == QueryOutput::Plan {
            if let Some((groups, _)) = &pushdown {
                let (rows, groups) = (plans[0].to_string(), groups.to_string());
                lines.iter_mut().for_each(|it| *it = it.replacen(&rows, &groups, 1));
            }
            send(QueryMessage::Columns(vec![text_column("plan")]))?;
            let lines = lines.into_iter().map(|line| vec![Cell::Text(line)]);
            return send(QueryMessage::Batch(lines.collect()));
        }
        if let Some((_, final_query)) = &mut pushdown {
            // All groups are read before the first row is sent, so falling back to rows is safe.
            let sent = send_rows(final_query, &expected_columns, send);
            match sent.map_err(|error| reader.take_failure().unwrap_or(error)) {
                Err(SqlError::NeedsRows) => reader.reset_reads(),
                sent => return sent,
            }
        }
        reader.choose_snapshot(&plans)?;
        send_rows(&mut prepared, &expected_columns, send)
    }

    /// Prepares the query over the replicas' partial aggregates, if it supports aggregate pushdown.
    fn prepare_pushdown<'a>(
        &self,
        database: &'a Connection,
        sql: &str,
        plans: &[Arc<Plan>],
        reader: &Arc<Reader>,
    ) -> Result<Option<(Arc<Groups>, rusqlite::Statement<'a>)>, SqlError> {
        let [plan] = plans else { return Ok(None) };
        let keyspace = plan.keyspace.as_str();
        let is_view = self.views.iter().any(|view| view.0 == keyspace);
        if !plan.is_scan()
            || is_view
            || sql.len() > PUSHDOWN_MAX_BYTES
            || !reader.serves_queries(keyspace)
        {
            return Ok(None);
        }
        let schema = reader.schema(keyspace)?;
        let named = |name: &str| schema.classify_name(name);
        let grouping = grouping(&Statement::generated(sql), (keyspace, &named));
        let groups = grouping.and_then(|it| Groups::new((keyspace, &schema), it, reader));
        let Some(groups) = groups.map(Arc::new) else {
            return Ok(None);
        };
        let final_query = groups.register(database);
        let final_query = final_query.ok().and_then(|sql| database.prepare(&sql).ok());
        Ok(final_query.map(|final_query| (groups, final_query)))
    }

    fn open(&self, reader: &Arc<Reader>) -> Result<Connection, SqlError> {
        let mut database = Connection::open_in_memory()?;
        // Otherwise SQLite treats an unknown column name in double quotes as a string literal.
        database.set_db_config(DbConfig::SQLITE_DBCONFIG_DQS_DML, false)?;
        database.set_db_config(DbConfig::SQLITE_DBCONFIG_DQS_DDL, false)?;
        database.execute_batch(PRAGMAS)?;
        let watched = Arc::clone(reader);
        database.progress_handler(CANCEL_STEPS, Some(move || watched.is_cancelled()))?;
        functions::register(&database)?;
        table::register(&database, reader)?;
        let statements: Vec<&Statement> =
            self.views.iter().map(|view| &view.1).chain([&self.statement]).collect();
        catalog::register(&database, reader, &statements)?;
        catalog::register_settings(&database, &self.settings)?;
        Ok(database)
    }

    /// Creates the session's views and translates the statement.
    fn translate(&self, database: &Connection, reader: &Reader) -> Result<Translation, SqlError> {
        let mut views: HashMap<&str, Vec<Attribute>> = HashMap::new();
        let columns_of = |views: &HashMap<&str, Vec<Attribute>>, name: &str| match views.get(name) {
            Some(columns) => Ok(columns.clone()),
            None => table_columns(database, reader, name),
        };
        let mut uses_time_zone = false;
        for (name, view) in self.used_views() {
            let view = view.translate_view(&|name| columns_of(&views, name))?;
            database.execute(&format!("CREATE TEMP VIEW {}", view.sql), [])?;
            uses_time_zone |= view.uses_time_zone;
            views.insert(name, view.columns);
        }
        let query = self.statement.translate(&self.parameters, &|name| columns_of(&views, name))?;
        if (uses_time_zone || query.uses_time_zone) && !self.settings.is_utc() {
            return Err(SqlError::unsupported(
                "timestamptz in a time zone other than UTC",
                "SET TIME ZONE 'UTC'",
            ));
        }
        Ok(query)
    }

    /// The views that the statement may read, each after those that it reads.
    fn used_views(&self) -> Vec<&(String, Statement)> {
        fn visit<'a>(
            statement: &Statement,
            unused: &mut Vec<&'a (String, Statement)>,
            used: &mut Vec<&'a (String, Statement)>,
        ) {
            let names = statement.names();
            while let Some(at) = unused.iter().position(|view| names.contains(&view.0)) {
                let view = unused.remove(at);
                visit(&view.1, unused, used);
                used.push(view);
            }
        }
        let mut used = Vec::new();
        visit(&self.statement, &mut self.views.iter().collect(), &mut used);
        used
    }

    /// The name and static type of each column.
    fn expected_columns(
        &self,
        prepared: &rusqlite::Statement<'_>,
        inferred: &[Attribute],
    ) -> Vec<(String, Type)> {
        let column = |(index, column): (usize, rusqlite::Column<'_>)| {
            let inferred =
                inferred.get(index).filter(|_| inferred.len() == prepared.column_count());
            let name = inferred.and_then(|it| it.title.as_deref()).unwrap_or(column.name());
            let declared = declared_type(&column);
            let ty = match inferred.map_or(declared, |it| it.ty) {
                Type::Condition if !self.has_boolean_conditions => Type::Of(Kind::Integer),
                ty => ty,
            };
            (name.to_owned(), ty)
        };
        prepared.columns().enumerate().map(column).collect()
    }
}

fn declared_type(column: &rusqlite::Column<'_>) -> Type {
    column.decl_type().and_then(Kind::declared).map_or(Type::Dynamic, Type::Of)
}

/// The columns of a keyspace, a catalog table or a table-valued function. An unknown table has none.
fn table_columns(
    database: &Connection,
    reader: &Reader,
    name: &str,
) -> Result<Vec<Attribute>, SqlError> {
    for name in [name, name.trim_start_matches("main.")] {
        if let Some(keyspace) =
            reader.keyspaces().iter().find(|it| it.name.eq_ignore_ascii_case(name))
        {
            return Ok(reader.schema(&keyspace.name)?.attributes());
        }
    }
    let path: Vec<String> = name.split('.').map(quote_name).collect();
    let Ok(all) = database.prepare(&format!("SELECT * FROM {}", path.join("."))) else {
        return Ok(Vec::new());
    };
    Ok(all.columns().map(|it| Attribute::new(it.name(), declared_type(&it))).collect())
}

fn send_rows(
    prepared: &mut rusqlite::Statement<'_>,
    expected_columns: &[(String, Type)],
    send: &dyn Fn(QueryMessage) -> Result<(), SqlError>,
) -> Result<(), SqlError> {
    let mut rows = prepared.raw_query();
    let mut batch = next_batch(&mut rows, expected_columns.len())?;
    send(QueryMessage::Columns(columns(expected_columns, &batch)))?;
    while !batch.is_empty() {
        send(QueryMessage::Batch(batch))?;
        batch = next_batch(&mut rows, expected_columns.len())?;
    }
    Ok(())
}

fn text_column(name: &str) -> Column {
    Column { name: name.to_owned(), kind: Kind::Text }
}

fn columns(expected_columns: &[(String, Type)], first: &[Row]) -> Vec<Column> {
    let column = |(index, (name, ty)): (usize, &(String, Type))| Column {
        name: name.clone(),
        kind: {
            let cells = first.iter().map(|row| &row[index]);
            // Only the rows show whether such numbers are integers.
            let is_open = *ty == Type::Number && cells.clone().any(|cell| *cell != Cell::Null);
            Kind::infer(ty.kind().filter(|_| !is_open), cells)
        },
    };
    expected_columns.iter().enumerate().map(column).collect()
}

fn next_batch(rows: &mut rusqlite::Rows<'_>, width: usize) -> Result<Vec<Row>, SqlError> {
    let (mut batch, mut bytes) = (Vec::new(), 0);
    while batch.len() < BATCH_MAX_ROWS
        && bytes < BATCH_MAX_BYTES
        && let Some(row) = rows.next()?
    {
        let cells = (0..width).map(|index| row.get_ref(index).map(Cell::from));
        let cells = cells.collect::<Result<Row, _>>()?;
        bytes += cells.iter().map(Cell::size).sum::<usize>();
        batch.push(cells);
    }
    Ok(batch)
}

/// Returns SQLite's query plan as readable lines, and the virtual table plans that it chose.
fn explain(
    database: &Connection,
    sql: &str,
    reader: &Reader,
) -> Result<(Vec<String>, Vec<Arc<Plan>>), SqlError> {
    let mut explained = database.prepare(&format!("EXPLAIN QUERY PLAN {sql}"))?;
    let mut steps = explained.raw_query();
    let (mut lines, mut plans) = (Vec::new(), Vec::new());
    let mut depths: HashMap<i64, usize> = HashMap::new();
    while let Some(step) = steps.next()? {
        let depth = depths.get(&step.get(1)?).map_or(0, |parent| parent + 1);
        depths.insert(step.get(0)?, depth);
        let mut text: String = step.get(3)?;
        if let Some((table, index)) = text.rsplit_once(PLAN_MARK)
            && let Some((number, rest)) = index.split_once(table::PLAN_NAME)
            && let Some(plan) =
                number.trim_end_matches(':').parse().ok().and_then(|it| reader.plan(it))
        {
            text = format!("{table}: {plan}{rest}");
            plans.push(plan);
        }
        lines.push(format!("{}{text}", "  ".repeat(depth)));
    }
    Ok((lines, plans))
}
