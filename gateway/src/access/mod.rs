//! Authentication and authorization. Both happen where requests enter the node, and nowhere later.
//!
//! `rules` lists the permission that each call needs. `middleware` is the middleware in front of all
//! services of a port: it identifies the caller, performs the checks that do not need the request body, and
//! ends streams that lose a permission. Checks that depend on the request's keys are made by the service
//! ([`Authorizer::authorize`]): `required_permissions` defines them for each message, and `leases` adds those for a lease's
//! keys. `service` is the API for users and roles, and `metered` enforces per-user limits. Password hashing,
//! JWT verification and the usage counters are in `state`. `origin` refuses pages of other web sites.
//!
//! Each node decides from its own copy of the catalog. A forwarded request was already checked by the node
//! that received it from the client.

pub(crate) mod audit;
pub(crate) mod audit_policy;
mod history_advice;
pub(crate) mod jwt;
mod leases;
mod metered;
pub mod middleware;
pub mod origin;
mod passwords;
mod required_permissions;
pub mod rules;
pub mod service;
mod stream_permissions;

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use axum::http::header::AUTHORIZATION;
use axum::http::{HeaderMap, HeaderName, HeaderValue};
use quorate_cluster::access::secret;
use quorate_cluster::access::view::{AccessError, AccessView, Claim, Requirement, User};
use quorate_raft::RaftNode;
use quorate_tls::{Caller, Certificate};
use tracing_mutex::parkinglot::Mutex;

use self::stream_permissions::StreamPermissions;
use crate::access::audit_policy::Audit;
use crate::access::jwt::{JwtKeys, JwtOptions, JwtVerifier};
use crate::access::passwords::Passwords;
use crate::request::errors::GatewayError;
use crate::state::limits::Accounts;

pub use self::audit::PendingAudit;
pub use self::leases::{LEASE_LOOKUPS_MAX, LeaseAccess};
pub use self::stream_permissions::PermissionGuard;

/// The prefix of a token in the `authorization` header.
const BEARER: &str = "bearer ";
/// The header in which etcd clients send their token.
const ETCD_TOKEN: &str = "token";
static TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");

/// The permissions that a message needs, as far as they follow from the message alone.
pub trait RequiresPermissions {
    /// Calls `check` for each required permission, stopping at the first refusal.
    fn demand(&self, check: PermissionCheck<'_>) -> Result<(), AccessError>;
}

/// A callback that accepts or refuses a required permission.
pub type PermissionCheck<'a> = &'a mut dyn FnMut(Requirement<'_>) -> Result<(), AccessError>;

/// The caller of a request, with the credentials that it presented.
#[derive(Clone, Debug)]
pub struct Principal {
    credential: Credential,
    /// The caller connected over TLS without a client certificate, which is allowed only while access control
    /// is on. It must authenticate even if access control is turned off later.
    lacks_client_cert: bool,
    /// The permissions that the caller's stream needs while it is open.
    stream_permissions: Option<StreamPermissions>,
    /// The caller's address, if it is remote.
    address: Option<SocketAddr>,
    /// The call's W3C Trace Context header, for the log of slow requests.
    pub(crate) traceparent: Option<Arc<HeaderValue>>,
    /// Details for the audit log. `None` if the call has no audit line of its own.
    audit_details: Option<Arc<Mutex<audit::AuditDetails>>>,
}

#[derive(Clone, Debug)]
enum Credential {
    /// The request comes from this process.
    Process,
    /// This process continues work that the named user started.
    Delegated(Arc<str>),
    Anonymous,
    Certificate(Arc<Certificate>),
    Secret(Arc<str>),
}

impl Principal {
    /// A caller inside this process. It has all permissions.
    pub const PROCESS: Principal = Principal {
        credential: Credential::Process,
        lacks_client_cert: false,
        stream_permissions: None,
        address: None,
        traceparent: None,
        audit_details: None,
    };
    const ANONYMOUS: Principal =
        Principal { credential: Credential::Anonymous, ..Principal::PROCESS };

    /// A caller inside this process with the current permissions of `user`, or of an anonymous caller. The name
    /// must be one that the cluster has authenticated, never one taken from a request.
    pub fn delegated(user: Option<String>) -> Principal {
        Principal {
            credential: user
                .map_or(Credential::Anonymous, |name| Credential::Delegated(name.into())),
            ..Principal::ANONYMOUS
        }
    }

    /// Returns the header value that carries a token, if any.
    pub fn token_header(headers: &HeaderMap) -> Option<&HeaderValue> {
        headers.get(AUTHORIZATION).or_else(|| headers.get(ETCD_TOKEN))
    }

    /// Returns the token in that header, which is empty if it is not text.
    pub fn token(headers: &HeaderMap) -> Option<&str> {
        let text = Principal::token_header(headers)?.to_str().unwrap_or_default();
        let is_bearer = text.get(..BEARER.len()).is_some_and(|it| it.eq_ignore_ascii_case(BEARER));
        Some(if is_bearer { &text[BEARER.len()..] } else { text }.trim())
    }

    /// Builds the caller from its connection and headers. A token takes precedence over a certificate.
    pub fn from_connection(caller: Option<&Caller>, headers: &HeaderMap) -> Principal {
        let credential = match (Principal::token(headers), caller) {
            (Some(secret), _) => Credential::Secret(secret.into()),
            // A node's certificate does not identify a user.
            (None, Some(caller)) if !caller.is_node() => match &caller.certificate {
                Some(certificate) => Credential::Certificate(Arc::clone(certificate)),
                None => Credential::Anonymous,
            },
            (None, Some(_) | None) => Credential::Anonymous,
        };
        let lacks_client_cert = |caller: &Caller| caller.is_secure && caller.certificate.is_none();
        Principal {
            credential,
            lacks_client_cert: caller.is_some_and(lacks_client_cert),
            address: caller.and_then(|caller| caller.address),
            traceparent: headers.get(&TRACEPARENT).cloned().map(Arc::new),
            ..Principal::ANONYMOUS
        }
    }

    /// Returns the caller that the auth middleware attached to a call.
    pub fn from_extensions(call: &tonic::Extensions) -> Principal {
        call.get::<Principal>().cloned().unwrap_or(Principal::ANONYMOUS)
    }

    /// Returns this caller for a call whose requests are authorized and audited individually.
    pub fn per_request(self) -> Principal {
        Principal { stream_permissions: None, ..self.audited_per_message() }
    }

    /// Returns this caller for a stream whose messages are audited individually. The stream still ends if it
    /// loses a permission.
    pub fn audited_per_message(mut self) -> Principal {
        if let Some(audit_details) = self.audit_details.take() {
            audit_details.lock().is_logged = true;
        }
        self
    }

    /// Records the permissions that a message needs, for the call's audit line.
    fn record_permissions(&self, message: &(impl RequiresPermissions + ?Sized)) {
        if self.audit_details.is_some() {
            // The callback only records permissions, so this cannot fail.
            let _ = message.demand(&mut |need| {
                self.record_permission(need.into_owned());
                Ok(())
            });
        }
    }

    /// Records a required permission for the call's audit line.
    pub fn record_permission(&self, need: Requirement<'static>) {
        if let Some(audit_details) = &self.audit_details {
            let mut details = audit_details.lock();
            if !details.is_logged && details.needs.last() != Some(&need) {
                details.needs.push(need);
            }
        }
    }

    /// Records why the call was refused, for the audit log.
    fn record_refusal(&self, error: &GatewayError) {
        if let Some(audit_details) = &self.audit_details {
            audit_details.lock().refusal = Some(error.code());
        }
    }

    /// Returns the authentication method, for the audit log.
    fn auth_method(&self) -> String {
        match &self.credential {
            Credential::Process | Credential::Delegated(_) => "process".to_owned(),
            Credential::Anonymous => "nothing".to_owned(),
            Credential::Certificate(_) => "certificate".to_owned(),
            Credential::Secret(text) if jwt::is_jwt(text) => "jwt".to_owned(),
            Credential::Secret(text) => secret::kind(text),
        }
    }

    /// Whether the caller's credential can expire.
    fn can_expire(&self) -> bool {
        matches!(self.credential, Credential::Secret(_))
    }

    fn uses_token(&self) -> bool {
        matches!(&self.credential, Credential::Secret(text) if secret::is_token(text) || jwt::is_jwt(text))
    }

    /// Returns the name in the caller's certificate, whether or not such a user exists.
    fn certificate_name(&self) -> Option<String> {
        match &self.credential {
            Credential::Certificate(certificate) => Some(certificate.name.clone()),
            Credential::Process
            | Credential::Anonymous
            | Credential::Delegated(_)
            | Credential::Secret(_) => None,
        }
    }

    /// Registers permissions with the caller's stream, if the call is one.
    fn register_permissions(&self, needs: Vec<Requirement<'static>>) -> PermissionGuard {
        let stream_permissions = self.stream_permissions.as_ref();
        stream_permissions.map_or_else(PermissionGuard::default, |stream_permissions| {
            stream_permissions.register(needs)
        })
    }
}

/// Identifies callers, checks their permissions, and writes the audit log.
pub struct Authorizer {
    node: RaftNode,
    passwords: Passwords,
    /// Each user's resource usage on this node.
    accounts: Accounts,
    jwts: JwtVerifier,
    /// The audit log, once one is set.
    audit: OnceLock<Audit>,
}

impl std::fmt::Debug for Authorizer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Authorizer").finish_non_exhaustive()
    }
}

impl Authorizer {
    pub(crate) fn new(node: RaftNode) -> Authorizer {
        Authorizer {
            node,
            passwords: Passwords::default(),
            accounts: Accounts::default(),
            jwts: JwtVerifier::default(),
            audit: OnceLock::default(),
        }
    }

    /// Each user's resource usage on this node.
    pub(crate) fn accounts(&self) -> &Accounts {
        &self.accounts
    }

    /// From now on, accepts only JWTs signed with these keys. Streams authenticated with other JWTs end
    /// within a second.
    pub fn accept_jwts(&self, options: JwtOptions, keys: JwtKeys) {
        self.jwts.set_keys(options, keys);
    }

    /// Checks the permissions that a message needs. If the call is a stream, revoking one of them ends it.
    ///
    /// # Errors
    ///
    /// `UNAUTHENTICATED`, `PERMISSION_DENIED`.
    pub fn authorize(
        &self,
        principal: &Principal,
        message: &(impl RequiresPermissions + ?Sized),
    ) -> Result<(), GatewayError> {
        let guard = self.authorize_scoped(principal, message);
        guard.map(PermissionGuard::keep_until_stream_ends)
    }

    /// Checks one of many messages of a stream. Revoking the permission ends the stream only until
    /// the returned guard is dropped.
    ///
    /// # Errors
    ///
    /// `UNAUTHENTICATED`, `PERMISSION_DENIED`.
    pub fn authorize_scoped(
        &self,
        principal: &Principal,
        message: &(impl RequiresPermissions + ?Sized),
    ) -> Result<PermissionGuard, GatewayError> {
        principal.record_permissions(message);
        let check =
            || self.check_permissions(principal, |user| message.demand(&mut |need| user(&need)));
        check()?;
        if principal.stream_permissions.is_none() {
            return Ok(PermissionGuard::default());
        }
        let mut needs = Vec::new();
        message.demand(&mut |need| {
            needs.push(need.into_owned());
            Ok(())
        })?;
        let guard = principal.register_permissions(needs);
        // Check again: the middleware does not notice a revocation that precedes the registration.
        check().map(|()| guard)
    }

    /// Authenticates the caller and runs `check_all` with a function that checks one permission. Skips the
    /// permission checks if access control is off.
    fn check_permissions(
        &self,
        principal: &Principal,
        check_all: impl FnOnce(
            &dyn Fn(&Requirement<'_>) -> Result<(), AccessError>,
        ) -> Result<(), AccessError>,
    ) -> Result<(), GatewayError> {
        let catalog = self.node.catalog();
        let access = catalog.access();
        if matches!(principal.credential, Credential::Process) {
            return Ok(());
        }
        if catalog.epoch() == 0 {
            // Without a catalog it is unknown whether access control is on. Refuse requests that need a
            // permission: a catalog could arrive while they wait, and they would be served unchecked.
            let result = check_all(&|need| match need {
                Requirement::User => Ok(()),
                Requirement::Keys(..) | Requirement::Any(..) | Requirement::Everything(_) => {
                    Err(AccessError::Unauthenticated)
                }
            });
            return result.map_err(|_| GatewayError::CatalogUnknown);
        }
        if !access.is_enabled() && !principal.lacks_client_cert {
            return Ok(());
        }
        let user = self.identify(access, principal)?;
        if !access.is_enabled() {
            return Ok(());
        }
        Ok(check_all(&|need| {
            user.authorize(need).map_err(|error| history_advice::name_owner(error, need))
        })?)
    }

    fn identify<'a>(
        &self,
        access: &'a AccessView,
        principal: &Principal,
    ) -> Result<&'a User, AccessError> {
        let now = self.node.wall_clock();
        let claim = match &principal.credential {
            Credential::Process | Credential::Anonymous => Claim::Anonymous,
            Credential::Delegated(name) => Claim::Verified(name),
            Credential::Certificate(certificate) => Claim::Verified(&certificate.name),
            Credential::Secret(text) if jwt::is_jwt(text) => {
                return access
                    .authenticate(Claim::Verified(&self.jwts.authenticate(text, now)?), now);
            }
            Credential::Secret(text) => Claim::Secret(text),
        };
        access.authenticate(claim, now)
    }

    /// Applies `f` to the caller's user. Returns `None` if the caller is not a known user.
    pub fn with_user<T>(&self, principal: &Principal, f: impl FnOnce(&User) -> T) -> Option<T> {
        if matches!(principal.credential, Credential::Process | Credential::Anonymous) {
            return None;
        }
        let catalog = self.node.catalog();
        self.identify(catalog.access(), principal).ok().map(f)
    }

    /// Checks one permission.
    ///
    /// # Errors
    ///
    /// `UNAUTHENTICATED`, `PERMISSION_DENIED`.
    pub fn authorize_one(
        &self,
        principal: &Principal,
        need: &Requirement<'_>,
    ) -> Result<(), GatewayError> {
        self.check_permissions(principal, |user| user(need))
    }

    /// Whether the caller has any permission on at least some keys with this prefix.
    pub fn has_any_grant(&self, principal: &Principal, keyspace: &str, prefix: &[u8]) -> bool {
        let catalog = self.node.catalog();
        let access = catalog.access();
        if !access.is_enabled() || matches!(principal.credential, Credential::Process) {
            return true;
        }
        let user = self.identify(access, principal);
        user.is_ok_and(|user| user.has_grant_overlapping(keyspace, prefix))
    }

    /// Checks again the permissions that a stream depends on.
    fn reauthorize(&self, principal: &Principal) -> Result<(), GatewayError> {
        let stream_permissions = principal.stream_permissions.as_ref().map(StreamPermissions::all);
        let stream_permissions = stream_permissions.unwrap_or_default();
        self.check_permissions(principal, |user| {
            user(&Requirement::User)?;
            stream_permissions.iter().try_for_each(user)
        })
    }
}
