//! The requests of operators as boxed futures, for other crates. See [`Gateway::boxed`] for the reason.
//!
//! [`Gateway::boxed`]: quorate_gateway::Gateway::boxed

use futures::future::BoxFuture;
use quorate_gateway::GatewayError;
use quorate_proto::v1;
use tokio::time::Instant;

use crate::admin::Admin;

/// An [`Admin`] whose operations return boxed futures.
#[derive(Clone, Copy, Debug)]
pub struct BoxedAdmin<'a>(Admin<'a>);

impl<'a> Admin<'a> {
    /// Returns the asynchronous operations in the form in which other crates should await them.
    pub fn boxed(self) -> BoxedAdmin<'a> {
        BoxedAdmin(self)
    }
}

/// Defines methods of [`BoxedAdmin`] that box the future of the method of [`Admin`] with the same name.
macro_rules! boxed {
    ($(fn $name:ident($($argument:ident: $kind:ty),* $(,)?) -> $output:ty;)*) => {
        impl<'a> BoxedAdmin<'a> {$(
            #[doc = concat!("[`Admin::", stringify!($name), "`] as a boxed future.")]
            pub fn $name(self, $($argument: $kind),*) -> BoxFuture<'a, $output> {
                Box::pin(self.0.$name($($argument),*))
            }
        )*}
    };
}

boxed! {
    fn create_keyspace(
        request: v1::CreateKeyspaceRequest,
        deadline: Instant,
    ) -> Result<v1::CreateKeyspaceResponse, GatewayError>;
    fn alter_keyspace(
        request: v1::AlterKeyspaceRequest,
        deadline: Instant,
    ) -> Result<v1::AlterKeyspaceResponse, GatewayError>;
    fn create_index(
        request: v1::CreateIndexRequest,
        deadline: Instant,
    ) -> Result<v1::CreateIndexResponse, GatewayError>;
    fn drop_index(
        request: v1::DropIndexRequest,
        deadline: Instant,
    ) -> Result<v1::DropIndexResponse, GatewayError>;
    fn move_range(
        request: &'a v1::MoveRangeRequest,
        deadline: Instant,
    ) -> Result<v1::MoveRangeResponse, GatewayError>;
    fn split_range(
        request: &'a v1::SplitRangeRequest,
        deadline: Instant,
    ) -> Result<v1::SplitRangeResponse, GatewayError>;
    fn merge_range(
        request: &'a v1::MergeRangeRequest,
        deadline: Instant,
    ) -> Result<v1::MergeRangeResponse, GatewayError>;
    fn drain_node(
        request: &'a v1::DrainNodeRequest,
        deadline: Instant,
    ) -> Result<v1::DrainNodeResponse, GatewayError>;
    fn remove_node(
        request: &'a v1::RemoveNodeRequest,
        deadline: Instant,
    ) -> Result<v1::RemoveNodeResponse, GatewayError>;
    fn recover_ranges(
        request: &'a v1::RecoverRangesRequest,
        deadline: Instant,
    ) -> Result<v1::RecoverRangesResponse, GatewayError>;
}
