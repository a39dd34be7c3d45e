//! SQL over keyspaces. SQLite plans and runs a query in the process that asks, and reads each
//! keyspace through a virtual table, as any client does. So a query cannot take a node's memory, and
//! may read what its user may read.
//!
//! [`Session`] runs [`Statement`]s, and [`postgres`] serves sessions to Postgres' clients. Nothing
//! here writes to a cluster.

mod catalog;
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
pub use settings::MomentParser;
pub use text::{Statement, is_complete, quote_name};
pub use value::{Cell, Column, Kind, Row};
