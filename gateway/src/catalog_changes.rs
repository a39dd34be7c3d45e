//! Commits changes of the catalog for a request, and converts their failures to errors for clients.

use std::sync::Arc;
use std::time::Duration;

use quorate_cluster::catalog::{CatalogError, CatalogView};
use quorate_cluster::regions::place_new_keyspace;
use quorate_proto::internal::Catalog;
use quorate_proto::options::OptionsError;
use quorate_proto::v1;
use quorate_raft::{RaftNode, UpdateError};
use quorate_types::{
    Effect, KeyspaceOptions, MISSING_NODES_METADATA, NodeId, Reason, Splitting, Survive,
};
use tokio::time::Instant;
use tonic::Code;

use crate::request::errors::GatewayError;

/// Maximum time by which [`await_all_nodes`] ends early, so that its error reaches a client that is still waiting.
const RESPONSE_TIME_MAX: Duration = Duration::from_secs(1);

/// Computes the next catalog from the current one. It is called again if the catalog changes concurrently.
pub type CatalogChange<'a> = &'a (dyn Fn(&Catalog) -> Result<Catalog, CatalogError> + Send + Sync);

/// Commits a change that concerns the keyspace `name`. The keyspaces that it creates avoid the nodes that are down.
pub(crate) async fn change_catalog(
    node: &RaftNode,
    deadline: Instant,
    name: &str,
    change: CatalogChange<'_>,
) -> Result<Arc<CatalogView>, GatewayError> {
    let change = |base: &Catalog| {
        let mut next = change(base)?;
        let mut down =
            Vec::from_iter(base.nodes.iter().filter(|it| !it.removed).map(|it| NodeId(it.id)));
        down.retain(|it| !node.is_routable(*it));
        let created = next.keyspaces.iter().filter(|it| it.id >= base.next_keyspace);
        for name in Vec::from_iter(created.map(|it| it.name.clone())) {
            place_new_keyspace(&mut next, &name, &down)?;
        }
        Ok(next)
    };
    node.update_catalog(deadline, change).await.map_err(|error| match error {
        UpdateError::Refused(refused) => catalog_error(refused),
        UpdateError::TimedOut => GatewayError::ChangeUnknown { name: name.to_owned() },
    })
}

/// Commits any other change. A rejected one is reported as an error of the request's `field`.
pub(crate) async fn change_topology(
    node: &RaftNode,
    deadline: Instant,
    field: &'static str,
    change: CatalogChange<'_>,
) -> Result<Arc<CatalogView>, GatewayError> {
    node.update_catalog(deadline, change).await.map_err(|error| topology_error(field, error))
}

/// Waits until every node has saved the catalog of this epoch. A change that protects data needs this, because
/// a node that is cut off keeps serving with its old catalog.
///
/// # Errors
///
/// `NOT_CONVERGED` with the effect `applied`. It names the nodes that have not confirmed the change.
pub async fn await_all_nodes(
    node: &RaftNode,
    epoch: u64,
    deadline: Instant,
) -> Result<(), GatewayError> {
    let remaining = deadline.saturating_duration_since(Instant::now());
    let until = deadline - RESPONSE_TIME_MAX.min(remaining / 5);
    let missing = node.nodes_without_catalog(epoch, until).await;
    let ids = Vec::from_iter(missing.iter().map(ToString::to_string));
    let nodes = match &ids[..] {
        [] => return Ok(()),
        [id] => format!("node {id}"),
        _ => format!("nodes {}", ids.join(", ")),
    };
    Err(GatewayError::Remote(Box::new(v1::Error {
        code: (Code::DeadlineExceeded as i32).cast_unsigned(),
        message: format!(
            "the change is committed, but {nodes} did not confirm it in time; a node that is cut off serves \
             requests without the change until it reconnects"
        ),
        reason: Reason::NotConverged.as_str().to_owned(),
        effect: Effect::Applied.as_str().to_owned(),
        metadata: [(MISSING_NODES_METADATA.to_owned(), ids.join(","))].into_iter().collect(),
        ..v1::Error::default()
    })))
}

/// Returns the default options of a new keyspace. The replication factor is the number of nodes, capped at
/// the usual default. With `survive`, it is the number of replicas needed to survive that failure.
pub fn default_options(catalog: &CatalogView, survive: Option<Survive>) -> KeyspaceOptions {
    let options = KeyspaceOptions::default();
    let current = || catalog.staying_nodes();
    let nodes = u8::try_from(current().count()).unwrap_or(u8::MAX);
    let replication = match survive {
        Some(survive) => survive.replication(current().map(|node| node.region.as_str())),
        None => nodes.clamp(1, options.replication),
    };
    KeyspaceOptions { replication, ..options }
}

/// Parses the `split` option of a request. Returns `None` if it is empty.
///
/// # Errors
///
/// `FIELD_INVALID`.
pub fn splitting(text: &str) -> Result<Option<Splitting>, GatewayError> {
    let parsed = (!text.is_empty()).then(|| text.parse::<Splitting>());
    let parsed = parsed.transpose();
    parsed.map_err(|error| GatewayError::field("split", error.to_string()))
}

/// Converts invalid options to the error of the field that has them.
pub fn options_error(error: OptionsError) -> GatewayError {
    match error {
        OptionsError::Field(field) => {
            GatewayError::field(format!("options.{}", field.field), field.problem)
        }
        OptionsError::Parse(parse) => {
            GatewayError::field(format!("options.{}", parse.what), parse.to_string())
        }
        OptionsError::TooLarge(field) => {
            GatewayError::field(format!("options.{field}"), error.to_string())
        }
    }
}

/// Converts a rejected catalog change to the error that the client receives.
pub fn catalog_error(error: CatalogError) -> GatewayError {
    match error {
        CatalogError::KeyspaceExists(name) => GatewayError::KeyspaceExists { name },
        CatalogError::KeyspaceMissing(name) => GatewayError::KeyspaceNotFound { name },
        CatalogError::Options(error) => options_error(error),
        CatalogError::TooFewNodes { .. } => {
            GatewayError::field("options.replication", error.to_string())
        }
        CatalogError::TooManyRanges => {
            GatewayError::field("options.partitioning", error.to_string())
        }
        CatalogError::Refused(_) => GatewayError::field("name", error.to_string()),
        CatalogError::Field { field, reason: why } => GatewayError::field(field, why),
        CatalogError::Corrupt(_) => {
            GatewayError::Internal { what: error.to_string(), effect: Effect::None }
        }
    }
}

/// Converts a failed change of nodes or ranges to an error, which blames `field` if the change was rejected.
pub fn topology_error(field: &'static str, error: UpdateError) -> GatewayError {
    match error {
        UpdateError::Refused(refused) => GatewayError::field(field, refused.to_string()),
        UpdateError::TimedOut => GatewayError::TopologyUnknown,
    }
}
