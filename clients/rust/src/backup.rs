//! The [`Admin`] calls for backup and restore. See `backup.proto` for details.

use quorate_proto::v1;

use crate::admin::{Admin, RetryPolicy};
use crate::endpoints::Endpoint;
use crate::error::ClientError;

/// Defines the calls. The closure of each returns whether a request changes keyspaces or users.
macro_rules! calls {
    ($($(#[$doc:meta])* $name:ident($request:ident) -> $response:ident, $changes:expr;)+) => {
        impl Admin {$(
            $(#[$doc])*
            ///
            /// # Errors
            ///
            /// See [`ClientError`]. The call is safe to retry.
            pub async fn $name(&self, request: v1::$request) -> Result<v1::$response, ClientError> {
                let changes: fn(&v1::$request) -> bool = $changes;
                let policy = if changes(&request) { RetryPolicy::IdempotentChange } else { RetryPolicy::Always };
                self.call_service(Endpoint::backup, policy, request, async |mut backup, request| {
                    backup.$name(request).await
                })
                .await
            }
        )+}
    };
}

calls! {
    /// Describes the data to back up.
    survey(SurveyRequest) -> SurveyResponse, |_| false;
    /// Makes keyspaces retain their history for a backup.
    keep_history(KeepHistoryRequest) -> KeepHistoryResponse, |_| false;
    /// Waits until a range's log contains all writes acknowledged so far.
    settle(SettleRequest) -> SettleResponse, |_| false;
    /// Reads one page of a range.
    read_rows(ReadRowsRequest) -> SavedPage, |_| false;
    /// Creates a keyspace to restore into, closed to clients.
    begin_restore(BeginRestoreRequest) -> BeginRestoreResponse, |request| !request.dry_run;
    /// Loads one page into a keyspace that is being restored.
    load_rows(LoadRowsRequest) -> LoadRowsResponse, |_| true;
    /// Opens a restored keyspace to clients.
    end_restore(EndRestoreRequest) -> EndRestoreResponse, |_| true;
    /// Adds the users and roles that the cluster does not have.
    restore_users(RestoreUsersRequest) -> RestoreUsersResponse, |_| true;
}
