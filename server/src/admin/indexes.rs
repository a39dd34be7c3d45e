//! Creates and drops indexes by changing the catalog, and lists them with the progress that nodes report.
//!
//! A background task of the gateway advances an index through its states.

use quorate_cluster::catalog::{CatalogView, next_epoch};
use quorate_cluster::indexes::{IndexView, State, add_index, check_index, without_index};
use quorate_gateway::health::reports::{index_reports, with_progress};
use quorate_gateway::request::errors::GatewayError;
use quorate_gateway::request::key::{any_keyspace, check_open};
use quorate_gateway::request::secret_marks::check_secrets;
use quorate_proto::v1;
use tokio::time::Instant;

use crate::admin::Admin;

impl Admin<'_> {
    /// Starts building an index, unless the same index already exists.
    ///
    /// # Errors
    ///
    /// `ALREADY_EXISTS` if a different index has this name, or an invalid field. See also [`GatewayError`].
    pub async fn create_index(
        self,
        request: v1::CreateIndexRequest,
        deadline: Instant,
    ) -> Result<v1::CreateIndexResponse, GatewayError> {
        let (name, requested) = (&request.keyspace, request.index.unwrap_or_default());
        let catalog = self.router().catalog_with(name, deadline).await?;
        let keyspace = any_keyspace(&catalog, name)?;
        check_open(keyspace)?;
        check_index(&requested, &keyspace.options)?;
        // Clients repeat the call until the index is ready. If each call changed the catalog, the change that
        // marks it ready could lose every race.
        let exists = |catalog: &CatalogView| {
            index(catalog, name, &requested.name)
                .is_ok_and(|it| it.descriptor.state() != State::Failed)
        };
        let confirmed =
            if exists(&catalog) { self.node().confirmed_catalog(deadline).await } else { None };
        let catalog = match confirmed.filter(|it| exists(it)) {
            Some(confirmed) => confirmed,
            None => {
                let changed = self.change_catalog(deadline, name, |base| {
                    let mut next = next_epoch(base);
                    add_index(&mut next, name, &requested)?;
                    check_secrets(next, name)
                });
                changed.await?
            }
        };
        let existing = index(&catalog, name, &requested.name)?;
        let definition = &existing.descriptor;
        if (&*definition.on, &definition.prefix, definition.unique)
            != (requested.on.trim(), &requested.prefix, requested.unique)
        {
            return Err(GatewayError::AlreadyInUse(format!(
                "index `{0}` already exists with a different definition, on `{1}`; choose another name, or \
                 run `quorate index drop {0}`",
                definition.name, definition.on
            )));
        }
        let index = Some(definition.clone());
        Ok(v1::CreateIndexResponse { index })
    }

    /// Drops an index. Its disk space is reclaimed in the background.
    ///
    /// # Errors
    ///
    /// `INDEX_NOT_FOUND`. See also [`GatewayError`].
    pub async fn drop_index(
        self,
        request: v1::DropIndexRequest,
        deadline: Instant,
    ) -> Result<v1::DropIndexResponse, GatewayError> {
        self.router().catalog_with(&request.keyspace, deadline).await?;
        let catalog = self.freshest_catalog(deadline).await;
        let id = index(&catalog, &request.keyspace, &request.name)?.engine_index.id;
        let changed =
            self.change_catalog(deadline, &request.keyspace, |base| Ok(without_index(base, id)));
        let epoch = changed.await?.epoch();
        // Otherwise the index could still make another node refuse the client's next write.
        self.node().await_catalog_everywhere(epoch, deadline).await;
        Ok(v1::DropIndexResponse {})
    }

    /// Lists the indexes of a keyspace.
    ///
    /// # Errors
    ///
    /// `KEYSPACE_NOT_FOUND`.
    pub async fn list_indexes(
        self,
        request: v1::ListIndexesRequest,
        deadline: Instant,
    ) -> Result<v1::ListIndexesResponse, GatewayError> {
        self.router().catalog_with(&request.keyspace, deadline).await?;
        let catalog = self.freshest_catalog(deadline).await;
        let all = &any_keyspace(&catalog, &request.keyspace)?.indexes;
        let reports = if all.iter().any(IndexView::is_unfinished) {
            index_reports(self.node()).await
        } else {
            Vec::new()
        };
        let indexes = all.iter().map(|view| with_progress(view, &reports)).collect();
        Ok(v1::ListIndexesResponse { indexes })
    }
}

fn index<'a>(
    catalog: &'a CatalogView,
    keyspace: &str,
    name: &str,
) -> Result<&'a IndexView, GatewayError> {
    let found = any_keyspace(catalog, keyspace)?.index(name);
    found.ok_or_else(|| GatewayError::IndexNotFound {
        keyspace: keyspace.to_owned(),
        name: name.to_owned(),
    })
}
