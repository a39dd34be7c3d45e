//! The load target for Cassandra's protocol.

use std::error::Error;

use quorate_bench::{BenchError, Connection, Operation, Target};
use scylla::client::session::Session;
use scylla::client::session_builder::SessionBuilder;
use scylla::statement::Consistency;
use scylla::statement::prepared::PreparedStatement;

/// Replicates every key to three nodes, like a Quorate range.
const KEYSPACE: &str = "CREATE KEYSPACE IF NOT EXISTS bench WITH replication = \
     {'class': 'SimpleStrategy', 'replication_factor': 3}";
const TABLE: &str = "CREATE TABLE IF NOT EXISTS bench.kv (key blob PRIMARY KEY, value blob)";
const PUT: &str = "INSERT INTO bench.kv (key, value) VALUES (?, ?)";
const GET: &str = "SELECT value FROM bench.kv WHERE key = ?";

/// Puts and gets. Each client has a session with a connection to each node.
pub struct CassandraTarget {
    endpoints: Vec<String>,
    consistency: Consistency,
}

/// One client.
pub struct CassandraConnection {
    session: Session,
    put: PreparedStatement,
    get: PreparedStatement,
}

impl CassandraTarget {
    /// Creates the table unless it exists. Fails until all nodes have joined and accept a write, or if
    /// Cassandra has no equivalent of `level`.
    pub async fn create(endpoints: &[String], level: &str) -> Result<Self, Box<dyn Error>> {
        let consistency = match level {
            "eventual:one" => Consistency::One,
            "eventual:quorum" => Consistency::Quorum,
            _ => return Err(format!("invalid level `{level}` for Cassandra").into()),
        };
        let session = SessionBuilder::new().known_nodes(endpoints).build().await?;
        let joined = session.get_cluster_state().get_nodes_info().len();
        if joined < endpoints.len() {
            return Err(format!("failed to create the table: {joined} nodes have joined").into());
        }
        session.query_unpaged(KEYSPACE, ()).await?;
        session.query_unpaged(TABLE, ()).await?;
        let mut put = session.prepare(PUT).await?;
        put.set_consistency(Consistency::All);
        let ready: &[u8] = b"ready";
        session.execute_unpaged(&put, (ready, ready)).await?;
        Ok(Self { endpoints: endpoints.to_vec(), consistency })
    }

    async fn open(&self) -> Result<CassandraConnection, Box<dyn Error + Send + Sync>> {
        let builder = SessionBuilder::new().known_nodes(&self.endpoints);
        let session = builder.build().await?;
        let mut put = session.prepare(PUT).await?;
        let mut get = session.prepare(GET).await?;
        put.set_consistency(self.consistency);
        get.set_consistency(self.consistency);
        Ok(CassandraConnection { session, put, get })
    }
}

impl Target for CassandraTarget {
    type Connection = CassandraConnection;

    async fn connect(&self, client: usize, _depth: usize) -> Result<Self::Connection, BenchError> {
        self.open()
            .await
            .map_err(|error| BenchError::Connect { client, problem: error.to_string() })
    }
}

impl Connection for CassandraConnection {
    async fn perform(&self, operation: Operation) -> Result<(), String> {
        let response = match operation {
            Operation::Put { key, value } => {
                let written = self.session.execute_unpaged(&self.put, (key, value)).await;
                return written.map(|_| ()).map_err(|error| error.to_string());
            }
            Operation::Get { key } => self.session.execute_unpaged(&self.get, (key,)).await,
            _ => return Err("invalid workload: only puts and gets are supported".to_owned()),
        };
        let response = response.map_err(|error| error.to_string())?;
        let rows = response.into_rows_result();
        match rows.map_err(|error| error.to_string())?.rows_num() {
            0 => Err("key not found".to_owned()),
            _ => Ok(()),
        }
    }
}
