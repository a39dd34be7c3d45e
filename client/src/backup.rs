//! The calls that backups and restores are made of, as `backup.proto` describes them. Part of [`Admin`].

use quorate_proto::v1;

use crate::admin::{Admin, Repeat};
use crate::endpoints::Endpoint;
use crate::error::ClientError;

macro_rules! calls {
    ($($(#[$doc:meta])* $name:ident($request:ident) -> $answer:ident;)+) => {
        impl Admin {$(
            $(#[$doc])*
            ///
            /// # Errors
            ///
            /// See [`ClientError`]; it may be repeated.
            pub async fn $name(&self, request: v1::$request) -> Result<v1::$answer, ClientError> {
                self.ask_of(Endpoint::backup, Repeat::Freely, request, async |mut backup, request| {
                    backup.$name(request).await
                })
                .await
            }
        )+}
    };
}

calls! {
    /// What there is to save.
    survey(SurveyRequest) -> SurveyResponse;
    /// Has keyspaces keep their history for a backup.
    keep_history(KeepHistoryRequest) -> KeepHistoryResponse;
    /// Waits until a range's log has what was acknowledged so far.
    settle(SettleRequest) -> SettleResponse;
    /// A page of one range.
    read_rows(ReadRowsRequest) -> SavedPage;
    /// Makes a keyspace that is closed to clients.
    begin_restore(BeginRestoreRequest) -> BeginRestoreResponse;
    /// Puts a page into it.
    load_rows(LoadRowsRequest) -> LoadRowsResponse;
    /// Opens it.
    end_restore(EndRestoreRequest) -> EndRestoreResponse;
    /// Adds the users and roles that the cluster does not have.
    restore_users(RestoreUsersRequest) -> RestoreUsersResponse;
}
