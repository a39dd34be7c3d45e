//! Authentication and authorization. Both happen where requests enter the node, and nowhere later.
//!
//! `rules` lists the permission that each call needs. `door` is the middleware in front of all
//! services of a port: it identifies the caller, performs the checks that do not need the request body, and
//! ends streams that lose a permission. Checks that depend on the request's keys are made by the service
//! ([`Gateway::permit`]): `demands` defines them for each message, and `leases` adds those for a lease's
//! keys. `service` is the API for users and roles, and `metered` enforces per-user limits. Password hashing,
//! JWT verification and the usage counters are in `state`.
//!
//! Each node decides from its own copy of the catalog. A forwarded request was already checked by the node
//! that received it from the client.

mod audit;
mod demands;
pub mod door;
mod held;
mod leases;
mod metered;
pub mod rules;
pub mod service;

use std::net::SocketAddr;
use std::sync::Arc;

use axum::http::header::AUTHORIZATION;
use axum::http::{HeaderMap, HeaderValue};
use parking_lot::Mutex;
use quorate_cluster::access::secret;
use quorate_cluster::access::view::{AccessView, Claim, Need, Refusal, User};
use quorate_tls::{Caller, Certificate};

use crate::gateway::Gateway;
use crate::request::errors::GatewayError;

use self::held::HeldNeeds;
pub use self::held::Hold;
use crate::state::jwt::{self, JwtKeys, JwtOptions};

/// The prefix of a token in the `authorization` header.
const BEARER: &str = "bearer ";
/// The header in which etcd clients send their token.
const ETCD_TOKEN: &str = "token";

/// The permissions that a message needs, as far as they follow from the message alone.
pub trait Demands {
    /// Calls `check` for each required permission, stopping at the first refusal.
    fn demand(&self, of: Demand<'_>) -> Result<(), Refusal>;
}

/// A callback that accepts or refuses a required permission.
pub type Demand<'a> = &'a mut dyn FnMut(Need<'_>) -> Result<(), Refusal>;

/// The caller of a request, with the credentials that it presented.
#[derive(Clone, Debug)]
pub struct Asker {
    shown: Shown,
    /// The caller connected over TLS without a client certificate, which is allowed only while access control
    /// is on. It must authenticate even if access control is turned off later.
    is_unproved: bool,
    /// The permissions that the caller's stream needs while it is open.
    held: Option<HeldNeeds>,
    /// The caller's address, if it is remote.
    from: Option<SocketAddr>,
    /// Details for the audit log. `None` if the call has no audit line of its own.
    noted: Option<Arc<Mutex<audit::Notes>>>,
}

#[derive(Clone, Debug)]
enum Shown {
    /// The request comes from this process.
    Process,
    Nobody,
    Certificate(Arc<Certificate>),
    Secret(Arc<str>),
}

impl Asker {
    /// A caller inside this process. It has all permissions.
    pub(crate) const PROCESS: Asker = Asker {
        shown: Shown::Process,
        is_unproved: false,
        held: None,
        from: None,
        noted: None,
    };
    const NOBODY: Asker = Asker {
        shown: Shown::Nobody,
        ..Asker::PROCESS
    };

    /// Returns the header value that carries a token, if any.
    pub fn token_in(headers: &HeaderMap) -> Option<&HeaderValue> {
        headers
            .get(AUTHORIZATION)
            .or_else(|| headers.get(ETCD_TOKEN))
    }

    /// Builds the caller from its connection and headers. A token takes precedence over a certificate.
    pub fn of(caller: Option<&Caller>, headers: &HeaderMap) -> Asker {
        let shown = match (Asker::token_in(headers), caller) {
            (Some(text), _) => {
                let text = text.to_str().unwrap_or_default();
                let is_bearer = text.get(..BEARER.len());
                let is_bearer = is_bearer.is_some_and(|it| it.eq_ignore_ascii_case(BEARER));
                let secret = if is_bearer {
                    &text[BEARER.len()..]
                } else {
                    text
                };
                Shown::Secret(secret.trim().into())
            }
            // A node's certificate does not identify a user.
            (None, Some(caller)) if !caller.is_node() => match &caller.certificate {
                Some(certificate) => Shown::Certificate(Arc::clone(certificate)),
                None => Shown::Nobody,
            },
            (None, Some(_) | None) => Shown::Nobody,
        };
        let is_unproved = |caller: &Caller| caller.is_secure && caller.certificate.is_none();
        Asker {
            shown,
            is_unproved: caller.is_some_and(is_unproved),
            from: caller.and_then(|caller| caller.address),
            ..Asker::NOBODY
        }
    }

    /// Returns the caller that the auth middleware attached to a call.
    pub fn of_call(call: &tonic::Extensions) -> Asker {
        call.get::<Asker>().cloned().unwrap_or(Asker::NOBODY)
    }

    /// Returns this caller for a call whose requests are authorized and audited individually.
    pub fn for_each(self) -> Asker {
        if let Some(noted) = &self.noted {
            noted.lock().is_told = true;
        }
        Asker {
            held: None,
            noted: None,
            ..self
        }
    }

    /// Records a required permission for the call's audit line.
    fn note(&self, need: Need<'static>) {
        if let Some(noted) = &self.noted {
            let mut notes = noted.lock();
            if !notes.is_told && notes.needs.last() != Some(&need) {
                notes.needs.push(need);
            }
        }
    }

    /// Records why the call was refused, for the audit log.
    fn note_refusal(&self, error: &GatewayError) {
        if let Some(noted) = &self.noted {
            noted.lock().refusal = Some(error.code());
        }
    }

    /// Returns the authentication method, for the audit log.
    fn known_by(&self) -> String {
        match &self.shown {
            Shown::Process => "process".to_owned(),
            Shown::Nobody => "nothing".to_owned(),
            Shown::Certificate(_) => "certificate".to_owned(),
            Shown::Secret(text) if jwt::is_jwt(text) => "jwt".to_owned(),
            Shown::Secret(text) => secret::kind(text),
        }
    }

    /// Whether the caller's credential can expire.
    fn may_end(&self) -> bool {
        matches!(self.shown, Shown::Secret(_))
    }

    fn shows_token(&self) -> bool {
        matches!(&self.shown, Shown::Secret(text) if secret::is_token(text) || jwt::is_jwt(text))
    }

    /// Returns the name in the caller's certificate, whether or not such a user exists.
    fn certificate_name(&self) -> Option<String> {
        match &self.shown {
            Shown::Certificate(certificate) => Some(certificate.name.clone()),
            Shown::Process | Shown::Nobody | Shown::Secret(_) => None,
        }
    }

    /// Registers permissions with the caller's stream, if the call is one.
    fn hold(&self, needs: Vec<Need<'static>>) -> Hold {
        let held = self.held.as_ref();
        held.map_or_else(Hold::default, |held| held.hold(needs))
    }
}

impl Gateway {
    /// From now on, accepts only JWTs signed with these keys. Streams authenticated with other JWTs end
    /// within a second.
    pub fn accept_jwts(&self, options: JwtOptions, keys: JwtKeys) {
        self.jwts().accept(options, keys);
    }

    /// Checks the permissions that a message needs. If the call is a stream, revoking one of them ends it.
    ///
    /// # Errors
    ///
    /// `UNAUTHENTICATED`, `PERMISSION_DENIED`.
    pub fn permit(
        &self,
        asker: &Asker,
        message: &(impl Demands + ?Sized),
    ) -> Result<(), GatewayError> {
        let hold = self.permit_while_held(asker, message);
        hold.map(Hold::until_stream_ends)
    }

    /// Checks one of many messages of a stream. Revoking the permission ends the stream only until
    /// the returned guard is dropped.
    ///
    /// # Errors
    ///
    /// `UNAUTHENTICATED`, `PERMISSION_DENIED`.
    pub fn permit_while_held(
        &self,
        asker: &Asker,
        message: &(impl Demands + ?Sized),
    ) -> Result<Hold, GatewayError> {
        if asker.noted.is_some() {
            // The callback only records permissions, so this cannot fail.
            let _ = message.demand(&mut |need| {
                asker.note(need.into_owned());
                Ok(())
            });
        }
        let check = || self.ask_rights(asker, |user| message.demand(&mut |need| user(&need)));
        check()?;
        if asker.held.is_none() {
            return Ok(Hold::default());
        }
        let mut needs = Vec::new();
        message.demand(&mut |need| {
            needs.push(need.into_owned());
            Ok(())
        })?;
        let hold = asker.hold(needs);
        // Check again: the middleware does not notice a revocation that precedes the registration.
        check().map(|()| hold)
    }

    /// Authenticates the caller and runs `check_all` with a function that checks one permission. Skips the
    /// permission checks if access control is off.
    fn ask_rights(
        &self,
        asker: &Asker,
        judged: impl FnOnce(&dyn Fn(&Need<'_>) -> Result<(), Refusal>) -> Result<(), Refusal>,
    ) -> Result<(), GatewayError> {
        let catalog = self.node().catalog();
        let access = catalog.access();
        if matches!(asker.shown, Shown::Process) {
            return Ok(());
        }
        if catalog.epoch() == 0 {
            // Without a catalog it is unknown whether access control is on. Refuse requests that need a
            // permission: a catalog could arrive while they wait, and they would be served unchecked.
            let of_no_keys = judged(&|need| match need {
                Need::User => Ok(()),
                Need::Keys(..) | Need::Any(..) | Need::Everything(_) => Err(Refusal::Unknown),
            });
            return of_no_keys.map_err(|_| GatewayError::CatalogUnknown);
        }
        if !access.is_enabled() && !asker.is_unproved {
            return Ok(());
        }
        let user = self.identify(access, asker)?;
        if !access.is_enabled() {
            return Ok(());
        }
        Ok(judged(&|need| user.may(need))?)
    }

    fn identify<'a>(&self, access: &'a AccessView, asker: &Asker) -> Result<&'a User, Refusal> {
        let now = self.node().now();
        let claim = match &asker.shown {
            Shown::Process | Shown::Nobody => Claim::Nobody,
            Shown::Certificate(certificate) => Claim::Proved(&certificate.name),
            Shown::Secret(text) if jwt::is_jwt(text) => {
                return access.identify(Claim::Proved(&self.jwts().user_of(text, now)?), now);
            }
            Shown::Secret(text) => Claim::Secret(text),
        };
        access.identify(claim, now)
    }

    /// Applies `f` to the caller's user. Returns `None` if the caller is not a known user.
    pub fn of_user<T>(&self, asker: &Asker, what: impl FnOnce(&User) -> T) -> Option<T> {
        if matches!(asker.shown, Shown::Process | Shown::Nobody) {
            return None;
        }
        let catalog = self.node().catalog();
        self.identify(catalog.access(), asker).ok().map(what)
    }

    /// Checks one permission.
    ///
    /// # Errors
    ///
    /// `UNAUTHENTICATED`, `PERMISSION_DENIED`.
    pub fn permit_one(&self, asker: &Asker, need: &Need<'_>) -> Result<(), GatewayError> {
        self.ask_rights(asker, |user| user(need))
    }

    /// Whether the caller has any permission on at least some keys with this prefix.
    pub(crate) fn knows_of(&self, asker: &Asker, keyspace: &str, prefix: &[u8]) -> bool {
        let catalog = self.node().catalog();
        let access = catalog.access();
        if !access.is_enabled() || matches!(asker.shown, Shown::Process) {
            return true;
        }
        let user = self.identify(access, asker);
        user.is_ok_and(|user| user.knows_of(keyspace, prefix))
    }

    /// Checks again the permissions that a stream depends on.
    fn still_permits(&self, asker: &Asker) -> Result<(), GatewayError> {
        let held = asker.held.as_ref().map(HeldNeeds::all);
        let held = held.unwrap_or_default();
        self.ask_rights(asker, |user| {
            user(&Need::User)?;
            held.iter().try_for_each(user)
        })
    }
}
