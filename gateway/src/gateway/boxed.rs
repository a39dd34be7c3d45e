//! The gateway's asynchronous operations as boxed futures, for other crates.
//!
//! An `async fn` is compiled again, with everything that it awaits, in each crate that awaits it. These
//! functions are not generic and return a `dyn Future`, so each operation is compiled only here, at this
//! crate's optimization level. A call costs one allocation.

use std::sync::Arc;

use futures::future::BoxFuture;
use quorate_cluster::access::change::Change;
use quorate_cluster::catalog::{CatalogView, KeyspaceView};
use quorate_eventual::{EventualError, WriteRequest, WriteResult};
use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};
use quorate_raft::UpdateError;
use tokio::time::Instant;

use crate::access::Principal;
use crate::catalog_changes::{CatalogChange, change_catalog, change_topology};
use crate::gateway::Gateway;
use crate::request::context::Context;
use crate::request::errors::GatewayError;

/// A gateway whose operations return boxed futures. See [`Gateway::boxed`].
#[derive(Clone, Copy, Debug)]
pub struct Boxed<'a>(&'a Gateway);

impl Gateway {
    /// Returns the asynchronous operations in the form in which other crates should await them.
    pub fn boxed(&self) -> Boxed<'_> {
        Boxed(self)
    }
}

impl<'a> Boxed<'a> {
    /// [`Gateway::serve`] as a boxed future.
    pub fn serve(
        self,
        request: Request,
        context: Context,
    ) -> BoxFuture<'a, Result<Response, GatewayError>> {
        Box::pin(self.0.serve(request, context))
    }

    /// Authorizes a client's request and serves it.
    pub fn authorize_and_serve(
        self,
        principal: &'a Principal,
        mut request: Request,
        context: Context,
    ) -> BoxFuture<'a, Result<Response, GatewayError>> {
        Box::pin(
            async move { Ok(*self.0.authorize_and_serve(principal, &mut request, context).await?) },
        )
    }

    /// Executes a request without admission control, and retries it if its range is split or merged.
    pub fn execute_through_splits(
        self,
        mut request: Request,
        context: Context,
    ) -> BoxFuture<'a, Result<Response, GatewayError>> {
        Box::pin(async move {
            Ok(*self.0.operations().execute_through_splits(&mut request, context).await?)
        })
    }

    /// Writes to the eventual store, and retries if the range is split or merged.
    pub fn write_through_splits(
        self,
        mut request: WriteRequest,
        context: &'a Context,
    ) -> BoxFuture<'a, Result<WriteResult, EventualError>> {
        Box::pin(
            async move { self.0.eventual_path().write_through_splits(&mut request, context).await },
        )
    }

    /// Commits a change of the catalog that concerns the keyspace `name`.
    pub fn change_catalog(
        self,
        deadline: Instant,
        name: &'a str,
        change: CatalogChange<'a>,
    ) -> BoxFuture<'a, Result<Arc<CatalogView>, GatewayError>> {
        Box::pin(change_catalog(self.0.node(), deadline, name, change))
    }

    /// Commits any other change of the catalog. A rejected one is reported as an error of the request's `field`.
    pub fn change_topology(
        self,
        deadline: Instant,
        field: &'static str,
        change: CatalogChange<'a>,
    ) -> BoxFuture<'a, Result<Arc<CatalogView>, GatewayError>> {
        Box::pin(change_topology(self.0.node(), deadline, field, change))
    }
}

/// Defines methods of [`Boxed`] that box the future of a component's method with the same name.
macro_rules! boxed {
    ($(fn $component:ident.$name:ident($($argument:ident: $kind:ty),* $(,)?) -> $output:ty;)*) => {
        impl<'a> Boxed<'a> {$(
            #[doc = concat!("`", stringify!($component), "().",  stringify!($name), "` as a boxed future.")]
            pub fn $name(self, $($argument: $kind),*) -> BoxFuture<'a, $output> {
                Box::pin(self.0.$component().$name($($argument),*))
            }
        )*}
    };
}

boxed! {
    fn index_builder.enforce_unique_indexes(keyspace: &'a KeyspaceView, deadline: Instant) -> Result<(), GatewayError>;
    fn authorizer.login(
        principal: &'a Principal,
        user: &'a str,
        password: String,
    ) -> Result<v1::LoginResponse, GatewayError>;
    fn authorizer.to_catalog_change(
        principal: &'a Principal,
        aggregate: v1::change_access_request::Change,
    ) -> Result<Change, GatewayError>;
    fn authorizer.change_and_propagate(deadline: Instant, change: CatalogChange<'a>) -> Result<u64, UpdateError>;
}
