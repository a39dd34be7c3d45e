//! The [`Admin`] calls that manage users, roles and access tokens, and that log in.

use std::time::Duration;

use quorate_proto::v1;
use quorate_proto::v1::change_access_request::Change;

use crate::admin::{Admin, RetryPolicy};
use crate::endpoints::Endpoint;
use crate::error::ClientError;

impl Admin {
    /// Returns whether access control is on, and the users and roles that the caller may see.
    ///
    /// # Errors
    ///
    /// See [`ClientError`].
    pub async fn access(&self) -> Result<v1::ShowAccessResponse, ClientError> {
        let request = v1::ShowAccessRequest {};
        self.call_service(
            Endpoint::access,
            RetryPolicy::Always,
            request,
            async |mut access, request| access.show_access(request).await,
        )
        .await
    }

    /// Changes users or roles, or turns access control on or off.
    ///
    /// # Errors
    ///
    /// See [`ClientError`]; `FIELD_INVALID` explains why the change was rejected and what to do
    /// first. See also [`Admin::wait_for_all_nodes`].
    pub async fn change_access(&self, change: Change) -> Result<(), ClientError> {
        let request = v1::ChangeAccessRequest { change: Some(change), no_wait: self.no_wait };
        let changed = self.call_service(
            Endpoint::access,
            RetryPolicy::IfNotApplied,
            request,
            async |mut access, request| access.change_access(request).await,
        );
        changed.await.map(drop)
    }

    /// Creates an access token for `user`, or for the caller if `user` is empty. `valid_for`
    /// defaults to 90 days.
    ///
    /// # Errors
    ///
    /// See [`ClientError`].
    pub async fn create_token(
        &self,
        user: &str,
        valid_for: Option<Duration>,
        label: &str,
    ) -> Result<v1::CreateTokenResponse, ClientError> {
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let request = v1::CreateTokenRequest {
            user: user.to_owned(),
            valid_for_ms: valid_for.map_or(0, millis),
            label: label.to_owned(),
        };
        self.call_service(
            Endpoint::access,
            RetryPolicy::IfNotApplied,
            request,
            async |mut access, request| access.create_token(request).await,
        )
        .await
    }

    /// Logs in with a user name and password. Use the returned session like an access token
    /// ([`Client::with_access_token`](crate::Client::with_access_token)).
    ///
    /// # Errors
    ///
    /// See [`ClientError`].
    pub async fn login(
        &self,
        user: &str,
        password: &str,
    ) -> Result<v1::LoginResponse, ClientError> {
        let request = v1::LoginRequest { user: user.to_owned(), password: password.to_owned() };
        self.call_service(
            Endpoint::access,
            RetryPolicy::Always,
            request,
            async |mut access, request| access.login(request).await,
        )
        .await
    }
}
