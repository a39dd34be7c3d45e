//! The [`Admin`] calls for backup and restore. See `backup.proto` for details.

use quorate_proto::v1;

use crate::admin::{Admin, RetryPolicy};
use crate::endpoints::Endpoint;
use crate::error::ClientError;

macro_rules! calls {
    ($($(#[$doc:meta])* $name:ident($request:ident) -> $response:ident;)+) => {
        impl Admin {$(
            $(#[$doc])*
            ///
            /// # Errors
            ///
            /// See [`ClientError`]. The call is safe to retry.
            pub async fn $name(&self, request: v1::$request) -> Result<v1::$response, ClientError> {
                self.call_service(Endpoint::backup, RetryPolicy::Always, request, async |mut backup, request| {
                    backup.$name(request).await
                })
                .await
            }
        )+}
    };
}

calls! {
    /// Describes the data to back up.
    survey(SurveyRequest) -> SurveyResponse;
    /// Makes keyspaces retain their history for a backup.
    keep_history(KeepHistoryRequest) -> KeepHistoryResponse;
    /// Waits until a range's log contains all writes acknowledged so far.
    settle(SettleRequest) -> SettleResponse;
    /// Reads one page of a range.
    read_rows(ReadRowsRequest) -> SavedPage;
    /// Creates a keyspace to restore into, closed to clients.
    begin_restore(BeginRestoreRequest) -> BeginRestoreResponse;
    /// Loads one page into a keyspace that is being restored.
    load_rows(LoadRowsRequest) -> LoadRowsResponse;
    /// Opens a restored keyspace to clients.
    end_restore(EndRestoreRequest) -> EndRestoreResponse;
    /// Adds the users and roles that the cluster does not have.
    restore_users(RestoreUsersRequest) -> RestoreUsersResponse;
}
