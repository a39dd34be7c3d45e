//! The simple and extended (prepared statement) query protocols. Rows are streamed to the socket, because
//! pgwire's default execution buffers the whole result.
//!
//! A client decodes rows with the types last described to it, possibly for an earlier run of the same
//! prepared statement. Those types are therefore stored with the statement, and later rows must match them.

use std::collections::{HashMap, VecDeque};
use std::fmt::Debug;
use std::sync::{Arc, Weak};

use async_trait::async_trait;
use futures::{Sink, SinkExt};
use parking_lot::Mutex;
use pgwire::api::portal::{Format, Portal};
use pgwire::api::query::{ExtendedQueryHandler, SimpleQueryHandler, send_ready_for_query};
use pgwire::api::results::{
    DescribePortalResponse, DescribeStatementResponse, FieldFormat, FieldInfo, Response, Tag,
};
use pgwire::api::stmt::{QueryParser, StoredStatement};
use pgwire::api::store::{Entry, PortalStore};
use pgwire::api::{ClientInfo, ClientPortalStore, ConnectionHandle, DEFAULT_NAME, Type};
use pgwire::error::{PgWireError, PgWireResult};
use pgwire::messages::PgWireBackendMessage as Message;
use pgwire::messages::data::RowDescription;
use pgwire::messages::extendedquery::{Execute, PortalSuspended};
use pgwire::messages::response::{EmptyQueryResponse, TransactionStatus};
use pgwire::messages::simplequery::Query;

use super::Connection;
use super::cells::{decode, encode, is_binary};
use crate::error::SqlError;
use crate::query::QueryOutput;
use crate::rows::Rows;
use crate::session::Outcome;
use crate::text::{Parameter, Statement};
use crate::value::{Column, Row};

/// Maximum number of partially read results per connection. Each one occupies a thread.
const RESULTS_MAX: usize = 16;
/// Maximum size of the SQL text in one message.
const TEXT_MAX_BYTES: usize = 4 << 20;

/// A prepared statement.
#[derive(Debug)]
pub(super) struct Prepared {
    statement: Statement,
    /// The columns last described to the client.
    described: Mutex<Option<Vec<Column>>>,
    /// The types of the parameters, once they have been inferred.
    parameter_types: Mutex<Option<Vec<Type>>>,
}

/// The results of a connection's portals, by the portal's name.
#[derive(Default)]
pub(super) struct Portals(HashMap<String, StartedPortal>);

/// The result of a portal whose query has started.
struct StartedPortal {
    /// Dangles once the portal is closed or replaced by another with the same name.
    portal: Weak<tokio::sync::Mutex<pgwire::api::portal::PortalExecutionState>>,
    /// `None` once the result has been read to the end.
    result: Option<PendingResult>,
}

/// A result that is being sent to the client.
struct PendingResult {
    rows: Rows,
    columns: Vec<Column>,
    batch: VecDeque<Row>,
}

impl Portals {
    /// Cancels the queries of closed portals.
    fn remove_closed(&mut self) {
        self.0.retain(|_, started| started.portal.strong_count() > 0);
    }

    fn begin(
        &mut self,
        portal: &Portal<Arc<Prepared>>,
        result: PendingResult,
    ) -> Result<(), SqlError> {
        if self.0.values().filter(|started| started.result.is_some()).count() >= RESULTS_MAX {
            return Err(SqlError::Invalid(format!(
                "too many open results; the limit is {RESULTS_MAX}"
            )));
        }
        let started = StartedPortal { portal: Arc::downgrade(&portal.state), result: Some(result) };
        self.0.insert(portal.name.clone(), started);
        Ok(())
    }
}

impl PendingResult {
    fn new(rows: Rows) -> Self {
        Self { columns: rows.columns().to_vec(), rows, batch: VecDeque::new() }
    }
}

impl Connection {
    /// Sends at most `rows_max` rows. Returns whether the result is complete.
    async fn send<C>(
        &self,
        client: &mut C,
        result: &mut PendingResult,
        format: &Format,
        rows_max: usize,
    ) -> PgWireResult<bool>
    where
        C: Sink<Message> + Unpin,
        PgWireError: From<C::Error>,
    {
        for sent in 0..rows_max {
            if result.batch.is_empty() {
                result.batch = result.rows.next().await?.unwrap_or_default().into();
            }
            let Some(row) = result.batch.pop_front() else {
                self.session.lock().await.finish(&result.rows);
                let tag = Tag::new("SELECT").with_rows(sent);
                client.feed(Message::CommandComplete(tag.into())).await?;
                return Ok(true);
            };
            client.feed(Message::DataRow(encode(&row, &result.columns, format)?)).await?;
        }
        client.feed(Message::PortalSuspended(PortalSuspended::new())).await?;
        Ok(false)
    }

    async fn complete_command<C>(&self, client: &mut C, tag: &str) -> PgWireResult<()>
    where
        C: ClientInfo + ClientPortalStore + Sink<Message> + Unpin,
        C::PortalStore: PortalStore,
        PgWireError: From<C::Error>,
    {
        match tag {
            "BEGIN" | "SAVEPOINT" => client.set_transaction_status(TransactionStatus::Transaction),
            "COMMIT" | "ROLLBACK" => {
                // Drivers expect the end of a transaction to close partially read portals.
                client.portal_store().clear_portals();
                client.set_transaction_status(TransactionStatus::Idle);
            }
            _ => {}
        }
        Ok(client.feed(Message::CommandComplete(Tag::new(tag).into())).await?)
    }
}

fn cancel_handle(client: &impl ClientInfo) -> Option<Arc<ConnectionHandle>> {
    let handle = client.session_extensions().get::<Arc<ConnectionHandle>>();
    handle.as_deref().cloned()
}

/// Runs `work`, or fails if the client sends a cancel request on another connection.
async fn cancellable<T>(
    handle: Option<Arc<ConnectionHandle>>,
    work: impl Future<Output = PgWireResult<T>>,
) -> PgWireResult<T> {
    let Some(handle) = handle else {
        return work.await;
    };
    let cancelled = handle.start_query().await;
    tokio::select! {
        done = work => done,
        Ok(()) = cancelled => Err(SqlError::Cancelled.into()),
    }
}

fn statements(text: &str) -> Result<Vec<Statement>, SqlError> {
    if text.len() > TEXT_MAX_BYTES {
        return Err(SqlError::Invalid("a message may contain at most 4 MiB of SQL".to_owned()));
    }
    Statement::parse(text)
}

fn fields(columns: &[Column], format: &Format) -> Vec<FieldInfo> {
    let field = |(index, column): (usize, &Column)| {
        let format = FieldFormat::from(i16::from(is_binary(format, index)));
        FieldInfo::new(column.name.clone(), None, None, column.kind.postgres(), format)
    };
    columns.iter().enumerate().map(field).collect()
}

/// A statement's parameters with their declared types, all NULL.
fn unbound(stored: &StoredStatement<Arc<Prepared>>) -> Vec<Parameter> {
    let declared = stored
        .parameter_types
        .iter()
        .map(|it| Parameter { text: None, declared: it.clone().filter(|it| *it != Type::UNKNOWN) });
    let mut all: Vec<Parameter> = declared.collect();
    all.resize(all.len().max(stored.statement.statement.parameter_count()), Parameter::default());
    all
}

impl Connection {
    /// Infers a statement's columns without running it, and stores the types of its parameters.
    async fn describe(
        &self,
        stored: &StoredStatement<Arc<Prepared>>,
    ) -> Result<Vec<Column>, SqlError> {
        let (statement, parameters) = (&stored.statement.statement, unbound(stored));
        let (command, session) = (statement.command()?, self.session.lock().await);
        let rows = session.rows(statement, &command, &parameters, QueryOutput::Columns).await?;
        let types = parameters.into_iter().enumerate().map(|(index, parameter)| {
            let inferred = || rows.as_ref()?.parameters.get(index)?.clone();
            parameter.declared.or_else(inferred).unwrap_or(Type::TEXT)
        });
        stored.statement.parameter_types.lock().get_or_insert(types.collect());
        Ok(rows.map(|rows| rows.columns().to_vec()).unwrap_or_default())
    }

    /// Decodes a portal's parameters.
    async fn parameters(&self, portal: &Portal<Arc<Prepared>>) -> Result<Vec<Parameter>, SqlError> {
        let (mut all, types) =
            (unbound(&portal.statement), &portal.statement.statement.parameter_types);
        all.truncate(portal.parameters.len());
        for (index, (parameter, bytes)) in all.iter_mut().zip(&portal.parameters).enumerate() {
            let Some(bytes) = bytes else { continue };
            let is_binary = is_binary(&portal.parameter_format, index);
            if is_binary && parameter.declared.is_none() && types.lock().is_none() {
                self.describe(&portal.statement).await?;
            }
            let inferred = || types.lock().as_ref()?.get(index).cloned();
            let pg_type = parameter.declared.clone().or_else(inferred).unwrap_or(Type::TEXT);
            let invalid =
                || SqlError::Data(format!("cannot read parameter ${} as {pg_type}", index + 1));
            parameter.text = Some(decode(bytes, &pg_type, is_binary).ok_or_else(invalid)?);
        }
        Ok(all)
    }
}

#[async_trait]
impl SimpleQueryHandler for Connection {
    async fn on_query<C>(&self, client: &mut C, query: Query) -> PgWireResult<()>
    where
        C: ClientInfo + ClientPortalStore + Sink<Message> + Unpin + Send + Sync,
        C::PortalStore: PortalStore,
        C::Error: Debug,
        PgWireError: From<C::Error>,
    {
        self.portals.lock().await.remove_closed();
        let handle = cancel_handle(client);
        cancellable(handle, SimpleQueryHandler::do_query(self, client, &query.query)).await?;
        let status = client.transaction_status();
        send_ready_for_query(client, status).await
    }

    /// Writes its responses directly to the client and returns an empty list.
    async fn do_query<C>(&self, client: &mut C, text: &str) -> PgWireResult<Vec<Response>>
    where
        C: ClientInfo + ClientPortalStore + Sink<Message> + Unpin + Send + Sync,
        C::PortalStore: PortalStore,
        C::Error: Debug,
        PgWireError: From<C::Error>,
    {
        let statements = statements(text)?;
        if statements.is_empty() {
            client.feed(Message::EmptyQueryResponse(EmptyQueryResponse::new())).await?;
        }
        for statement in &statements {
            let outcome = self.session.lock().await.execute(statement, &[]).await?;
            match outcome {
                Outcome::Done(tag) => self.complete_command(client, tag).await?,
                Outcome::Rows(rows) => {
                    let fields = fields(rows.columns(), &Format::UnifiedText);
                    let fields = RowDescription::new(fields.iter().map(Into::into).collect());
                    client.feed(Message::RowDescription(fields)).await?;
                    let result = &mut PendingResult::new(rows);
                    self.send(client, result, &Format::UnifiedText, usize::MAX).await?;
                }
            }
        }
        Ok(Vec::new())
    }
}

/// Parses SQL text into a [`Prepared`] statement.
pub(super) struct Preparer;

#[async_trait]
impl QueryParser for Preparer {
    type Statement = Arc<Prepared>;

    async fn parse_sql<C>(
        &self,
        _: &C,
        text: &str,
        _: &[Option<Type>],
    ) -> PgWireResult<Option<Self::Statement>>
    where
        C: ClientInfo + Unpin + Send + Sync,
    {
        let mut all = statements(text)?;
        if all.len() > 1 {
            return Err(SqlError::Invalid("cannot prepare multiple statements".to_owned()).into());
        }
        let described = Mutex::default();
        Ok(all.pop().map(|statement| {
            Arc::new(Prepared { statement, described, parameter_types: Mutex::default() })
        }))
    }

    /// Never called: describing a statement requires the session.
    fn get_parameter_types(&self, _: &Self::Statement) -> PgWireResult<Vec<Type>> {
        Ok(Vec::new())
    }

    /// Never called, for the same reason.
    fn get_result_schema(
        &self,
        _: &Self::Statement,
        _: Option<&Format>,
    ) -> PgWireResult<Vec<FieldInfo>> {
        Ok(Vec::new())
    }
}

#[async_trait]
impl ExtendedQueryHandler for Connection {
    type Statement = Arc<Prepared>;
    type QueryParser = Preparer;

    fn query_parser(&self) -> Arc<Preparer> {
        Arc::new(Preparer)
    }

    async fn do_describe_statement<C>(
        &self,
        _: &mut C,
        stored: &StoredStatement<Self::Statement>,
    ) -> PgWireResult<DescribeStatementResponse>
    where
        C: ClientInfo + Unpin + Send + Sync,
    {
        let columns = self.describe(stored).await?;
        let types = stored.statement.parameter_types.lock().clone().unwrap_or_default();
        let fields = fields(&columns, &Format::UnifiedText);
        *stored.statement.described.lock() = Some(columns);
        Ok(DescribeStatementResponse::new(types, fields))
    }

    /// Starts the query, because its first rows determine the column types.
    async fn do_describe_portal<C>(
        &self,
        client: &mut C,
        portal: &Portal<Self::Statement>,
    ) -> PgWireResult<DescribePortalResponse>
    where
        C: ClientInfo + Unpin + Send + Sync,
    {
        let prepared = &portal.statement.statement;
        let mut portals = self.portals.lock().await;
        portals.remove_closed();
        if !portals.0.contains_key(&portal.name) {
            let (statement, parameters) = (&prepared.statement, self.parameters(portal).await?);
            let (command, session) = (statement.command()?, self.session.lock().await);
            let rows = async {
                Ok(session.rows(statement, &command, &parameters, QueryOutput::Rows).await?)
            };
            if let Some(rows) = cancellable(cancel_handle(client), rows).await? {
                *prepared.described.lock() = Some(rows.columns().to_vec());
                portals.begin(portal, PendingResult::new(rows))?;
            }
        }
        let columns = prepared.described.lock().clone().unwrap_or_default();
        Ok(DescribePortalResponse::new(fields(&columns, &portal.result_column_format)))
    }

    async fn on_execute<C>(&self, client: &mut C, message: Execute) -> PgWireResult<()>
    where
        C: ClientInfo + ClientPortalStore + Sink<Message> + Unpin + Send + Sync,
        C::PortalStore: PortalStore<Statement = Self::Statement>,
        C::Error: Debug,
        PgWireError: From<C::Error>,
    {
        let name = message.name.as_deref().unwrap_or(DEFAULT_NAME);
        let portal = match client.portal_store().get_portal(name) {
            Some(Entry::Value(portal)) => portal,
            Some(Entry::Empty) => {
                return Ok(client
                    .feed(Message::EmptyQueryResponse(EmptyQueryResponse::new()))
                    .await?);
            }
            None => return Err(PgWireError::PortalNotFound(name.to_owned())),
        };
        let rows_max = usize::try_from(message.max_rows).ok().filter(|rows| *rows > 0);
        let handle = cancel_handle(client);
        let work =
            ExtendedQueryHandler::do_query(self, client, &portal, rows_max.unwrap_or(usize::MAX));
        let done = cancellable(handle, work).await;
        if done.is_err() {
            // A failed result must neither look complete nor run again.
            client.portal_store().rm_portal(name);
        }
        done.map(drop)
    }

    /// Writes its responses directly to the client. The returned response is a placeholder.
    async fn do_query<C>(
        &self,
        client: &mut C,
        portal: &Portal<Self::Statement>,
        rows_max: usize,
    ) -> PgWireResult<Response>
    where
        C: ClientInfo + ClientPortalStore + Sink<Message> + Unpin + Send + Sync,
        C::PortalStore: PortalStore<Statement = Self::Statement>,
        C::Error: Debug,
        PgWireError: From<C::Error>,
    {
        let mut portals = self.portals.lock().await;
        portals.remove_closed();
        if !portals.0.contains_key(&portal.name) {
            let (prepared, parameters) =
                (&portal.statement.statement, self.parameters(portal).await?);
            let outcome =
                self.session.lock().await.execute(&prepared.statement, &parameters).await?;
            match outcome {
                Outcome::Done(tag) => self.complete_command(client, tag).await?,
                Outcome::Rows(rows) => {
                    portals.begin(portal, with_described_types(rows, prepared)?)?
                }
            }
        }
        if let Some(started) = portals.0.get_mut(&portal.name) {
            let exhausted = PendingResult::new(Rows::from_rows(&[], Vec::new()));
            let mut result = started.result.take().unwrap_or(exhausted);
            if !self.send(client, &mut result, &portal.result_column_format, rows_max).await? {
                started.result = Some(result);
            }
        }
        Ok(Response::EmptyQuery)
    }
}

/// Gives a result the column types that were last described to the client.
fn with_described_types(rows: Rows, prepared: &Prepared) -> Result<PendingResult, SqlError> {
    let mut result = PendingResult::new(rows);
    if let Some(described) = prepared.described.lock().clone() {
        let is_same = |(old, new): (&Column, &Column)| old.name == new.name;
        if described.len() != result.columns.len()
            || !described.iter().zip(&result.columns).all(is_same)
        {
            let feature = "running a prepared statement whose table's columns have changed";
            return Err(SqlError::unsupported(feature, "prepare it again"));
        }
        result.columns = described;
    }
    Ok(result)
}
