//! Commits changes of the catalog for a request, and converts their failures to errors for clients.

use std::sync::Arc;

use quorate_cluster::catalog::{CatalogError, CatalogView};
use quorate_proto::internal::Catalog;
use quorate_proto::options::OptionsError;
use quorate_raft::{RaftNode, UpdateError};
use quorate_types::{Effect, KeyspaceOptions, Splitting, Survive};
use tokio::time::Instant;

use crate::request::errors::GatewayError;

/// Computes the next catalog from the current one. It is called again if the catalog changes concurrently.
pub type CatalogChange<'a> = &'a (dyn Fn(&Catalog) -> Result<Catalog, CatalogError> + Send + Sync);

/// Commits a change that concerns the keyspace `name`.
pub(crate) async fn change_catalog(
    node: &RaftNode,
    deadline: Instant,
    name: &str,
    change: CatalogChange<'_>,
) -> Result<Arc<CatalogView>, GatewayError> {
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
