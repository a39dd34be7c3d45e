//! SQL over keyspaces. SQLite plans and runs a query in the client's process and reads each keyspace through
//! a virtual table, using the ordinary client API. A query therefore cannot exhaust a node's memory, and it
//! has the read permissions of its user.
//!
//! [`Session`] runs [`Statement`]s, and [`postgres`] serves sessions to Postgres clients. This crate never
//! writes to a cluster.

mod catalog;
mod convert;
mod error;
mod functions;
mod parquet_file;
pub mod postgres;
mod query;
mod reader;
mod receipt;
mod rows;
mod session;
mod settings;
mod table;
mod text;
mod value;

pub use error::SqlError;
pub use parquet_file::ParquetFile;
pub use query::limit_memory;
pub use receipt::{KeyspaceRead, QueryReceipt};
pub use rows::Rows;
pub use session::{Outcome, Session};
pub use settings::TimeParser;
pub use text::{Parameter, Statement, is_complete, quote_name};
pub use value::{Cell, Column, Kind, Row};
