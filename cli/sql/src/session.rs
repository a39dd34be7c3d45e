//! A SQL session: holds settings, views and cached table schemas, and dispatches statements.

use std::sync::Arc;

use quorate_client::Client;

use crate::error::SqlError;
use crate::query::{Query, QueryOutput};
use crate::reader::Reader;
use crate::receipt::{KeyspaceRead, QueryReceipt};
use crate::rows::Rows;
use crate::settings::{Settings, TimeParser};
use crate::table::SchemaCache;
use crate::text::{Command, Parameter, Statement, quote_name};
use crate::value::{Cell, Column, Kind, Row};

/// Maximum number of views per session.
const VIEWS_MAX: usize = 256;
const RECEIPT_COLUMNS: [(&str, Kind); 7] = [
    ("keyspace", Kind::Text),
    ("level", Kind::Text),
    ("revision", Kind::Integer),
    ("one_snapshot", Kind::Boolean),
    ("rows", Kind::Integer),
    ("rows_with_siblings", Kind::Integer),
    ("requests", Kind::Integer),
];

/// Runs statements sequentially. Each query uses its own snapshot.
#[derive(Clone)]
pub struct Session {
    client: Client,
    settings: Settings,
    /// Each view's name and its definition, starting at that name.
    views: Vec<(String, Statement)>,
    schemas: Arc<SchemaCache>,
    /// The receipt of the last finished query.
    receipt: QueryReceipt,
    /// Whether a comparison is a boolean in a result, rather than 0 or 1.
    has_boolean_conditions: bool,
}

/// The outcome of a statement.
pub enum Outcome {
    /// The statement returned rows.
    Rows(Rows),
    /// The statement completed without rows. Contains the Postgres command tag.
    Done(&'static str),
}

impl Session {
    /// A session that reads through `client`, each keyspace at its default level.
    pub fn new(client: Client, parse_time: TimeParser) -> Self {
        Self {
            client,
            settings: Settings::new(parse_time),
            views: Vec::new(),
            schemas: Arc::default(),
            receipt: QueryReceipt::default(),
            has_boolean_conditions: false,
        }
    }

    /// Sets `level`, `at` or `statement_timeout` as `SET` does, and makes the value the default that `RESET` restores.
    ///
    /// # Errors
    ///
    /// The setting is unknown or the value is invalid.
    pub fn set_default(&mut self, name: &str, value: &str) -> Result<(), SqlError> {
        self.settings.set(name, Some(value))?;
        self.settings.save_defaults();
        Ok(())
    }

    /// Copies the session for a Postgres client, with an empty schema cache.
    pub(crate) fn fork(&self) -> Self {
        Self { schemas: Arc::default(), has_boolean_conditions: true, ..self.clone() }
    }

    /// Stores a result's receipt for `SHOW receipt`. Call this after reading its rows.
    pub fn finish(&mut self, rows: &Rows) {
        if let Some(receipt) = rows.receipt().filter(|receipt| !receipt.reads.is_empty()) {
            self.receipt = receipt;
        }
    }

    /// Runs a statement until its first rows are available. `parameters` are `$1`, `$2` and so on. Dropping
    /// the future cancels the query.
    ///
    /// # Errors
    ///
    /// See [`SqlError`].
    pub async fn execute(
        &mut self,
        statement: &Statement,
        parameters: &[Parameter],
    ) -> Result<Outcome, SqlError> {
        let command = statement.command()?;
        if let Some(rows) = self.rows(statement, &command, parameters, QueryOutput::Rows).await? {
            return Ok(Outcome::Rows(rows));
        }
        Ok(Outcome::Done(match command {
            Command::Set(name, value) => {
                self.settings.set(&name, value.as_deref())?;
                "SET"
            }
            Command::Discard => {
                self.settings.reset();
                self.views.clear();
                "RESET"
            }
            Command::CreateView(name, view) => {
                self.create_view(name, view).await?;
                "CREATE VIEW"
            }
            Command::DropView { name, may_be_missing } => {
                if !may_be_missing && !self.views.iter().any(|view| view.0 == name) {
                    return Err(SqlError::NoTable(name));
                }
                self.views.retain(|view| view.0 != name);
                "DROP VIEW"
            }
            Command::NoOp(tag) => tag,
            Command::Query | Command::Explain(_) | Command::Show(_) | Command::Describe(_) => {
                unreachable!("these commands return rows")
            }
        }))
    }

    /// Runs a statement that returns rows. For any other statement, does nothing and returns `None`.
    pub(crate) async fn rows(
        &self,
        statement: &Statement,
        command: &Command,
        parameters: &[Parameter],
        output: QueryOutput,
    ) -> Result<Option<Rows>, SqlError> {
        Ok(Some(match command {
            Command::Query => self.query(statement, parameters, output).await?,
            Command::Explain(query) if matches!(query.command()?, Command::Query) => {
                self.query(query, parameters, QueryOutput::Plan).await?
            }
            Command::Explain(_) => {
                return Err(SqlError::Invalid("EXPLAIN takes a query".to_owned()));
            }
            Command::Show(name) => self.show(name).await?,
            Command::Describe(table) => {
                self.schemas.clear();
                let all = self.columns_of(table).await?;
                let row = |it: &Column| vec![Cell::from(&*it.name), it.kind.name().into()];
                let rows = all.columns().iter().map(row).collect();
                Rows::from_rows(&[("column", Kind::Text), ("type", Kind::Text)], rows)
            }
            Command::Set(..)
            | Command::Discard
            | Command::CreateView(..)
            | Command::DropView { .. }
            | Command::NoOp(_) => return Ok(None),
        }))
    }

    async fn query(
        &self,
        statement: &Statement,
        parameters: &[Parameter],
        output: QueryOutput,
    ) -> Result<Rows, SqlError> {
        let mut settings = self.settings.clone();
        for (name, value) in statement.hints()? {
            settings.set(name, Some(value))?;
        }
        let query = Query {
            statement: crate::catalog::replacement(statement).unwrap_or_else(|| statement.clone()),
            settings: settings.clone(),
            has_boolean_conditions: self.has_boolean_conditions,
            parameters: parameters.to_vec(),
            views: self.views.clone(),
            output,
        };
        let start = async |query: Query| {
            let (client, schemas) = (self.client.clone(), Arc::clone(&self.schemas));
            query.start(Reader::open(client, settings.read.clone(), schemas).await?).await
        };
        let had_schemas = !self.schemas.is_empty();
        match start(query.clone()).await {
            // The field may have been added after this session cached the table's schema.
            Err(SqlError::NoColumn(_)) if had_schemas => {
                self.schemas.clear();
                start(query).await
            }
            other => other,
        }
    }

    async fn columns_of(&self, table: &str) -> Result<Rows, SqlError> {
        let all = Statement::generated(&format!("SELECT * FROM {}", quote_name(table)));
        self.query(&all, &[], QueryOutput::Columns).await
    }

    /// Creates a view, replacing any with the same name. Fails if the view cannot be queried.
    async fn create_view(&mut self, name: String, view: Statement) -> Result<(), SqlError> {
        let mut candidate = self.clone();
        candidate.views.retain(|other| other.0 != name);
        if candidate.views.len() == VIEWS_MAX {
            return Err(SqlError::Invalid(format!("a session may have at most {VIEWS_MAX} views")));
        }
        candidate.views.push((name.clone(), view));
        candidate.columns_of(&name).await?;
        self.views = candidate.views;
        Ok(())
    }

    async fn show(&self, name: &str) -> Result<Rows, SqlError> {
        Ok(match name {
            "tables" => {
                let keyspaces = self.client.admin().list_keyspaces().await?;
                let tables = keyspaces.iter().filter(|it| crate::catalog::is_table(it));
                let tables = tables.map(|keyspace| &keyspace.name);
                let names = tables.chain(self.views.iter().map(|view| &view.0));
                let rows = names.map(|name| vec![Cell::Text(name.clone())]);
                Rows::from_rows(&[("table", Kind::Text)], rows.collect())
            }
            "receipt" | "quorate.receipt" => {
                let is_one_snapshot = self.receipt.revision().is_some();
                let rows = self.receipt.reads.iter().map(|read| receipt_row(read, is_one_snapshot));
                Rows::from_rows(&RECEIPT_COLUMNS, rows.collect())
            }
            _ => {
                let value = Cell::Text(self.settings.show(name)?);
                Rows::from_rows(&[(name, Kind::Text)], vec![vec![value]])
            }
        })
    }
}

fn receipt_row(read: &KeyspaceRead, is_one_snapshot: bool) -> Row {
    let number = |number: u64| i64::try_from(number).map_or(Cell::Null, Cell::Integer);
    vec![
        Cell::Text(read.keyspace.clone()),
        read.level.map_or(Cell::Null, |level| Cell::Text(level.to_string())),
        read.revision.map_or(Cell::Null, |revision| number(revision.0)),
        number(u64::from(is_one_snapshot)),
        number(read.rows),
        number(read.rows_with_siblings),
        number(read.requests),
    ]
}
