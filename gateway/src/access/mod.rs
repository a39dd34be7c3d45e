//! Rights, checked where requests enter: nothing behind this part asks who somebody is.
//!
//! `rules` names for every call and every page what it needs. `door` stands before all services of a
//! port: it finds out who asks, refuses what can be refused without reading the request, and ends
//! streams whose right is gone. What depends on the request's keys its service asks for
//! ([`Gateway::permit`]), as `demands` says for each message; `leases` has what a lease's keys add.
//! `service` is the API of users and roles, `passwords` the slow part of a login, `jwt` tokens that
//! others have signed. `limits` and `metered` hold users to their share of a node.
//!
//! Each node judges by the catalog that it has. Requests that other nodes send on were checked there.

mod audit;
mod demands;
pub(crate) mod door;
mod held;
pub(crate) mod jwt;
mod leases;
pub(crate) mod limits;
mod metered;
pub(crate) mod passwords;
pub(crate) mod rules;
pub(crate) mod service;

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

pub(crate) use self::audit::Audit;
pub use self::audit::{AuditPolicy, AuditSink};
use self::held::HeldNeeds;
pub(crate) use self::held::Hold;
pub use self::jwt::{JwtKeys, JwtKeysError, JwtOptions};

/// What stands before a token in its header.
const BEARER: &str = "bearer ";
/// The header in which etcd's clients show theirs.
const ETCD_TOKEN: &str = "token";

/// What a message needs, as far as the message alone says it.
pub(crate) trait Demands {
    /// Names one need after the other, until one is refused.
    fn demand(&self, of: Demand<'_>) -> Result<(), Refusal>;
}

/// Takes a need, or refuses it.
pub(crate) type Demand<'a> = &'a mut dyn FnMut(Need<'_>) -> Result<(), Refusal>;

/// Who sends a request, as far as that is shown.
#[derive(Clone, Debug)]
pub(crate) struct Asker {
    shown: Shown,
    /// It came in without a certificate where others need one, since rights were checked then.
    is_unproved: bool,
    /// What its stream needs for as long as it lasts.
    held: Option<HeldNeeds>,
    /// Its address, where it comes from elsewhere.
    from: Option<SocketAddr>,
    /// For the audit log; none where it has no line of its own.
    noted: Option<Arc<Mutex<audit::Notes>>>,
}

#[derive(Clone, Debug)]
enum Shown {
    /// This process asks itself.
    Process,
    Nobody,
    Certificate(Arc<Certificate>),
    Secret(Arc<str>),
}

impl Asker {
    /// Code in this process, which may do everything.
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

    /// The header with a token, if there is one.
    pub(crate) fn token_in(headers: &HeaderMap) -> Option<&HeaderValue> {
        headers
            .get(AUTHORIZATION)
            .or_else(|| headers.get(ETCD_TOKEN))
    }

    /// Whoever sends these headers over a connection: a token counts before a certificate.
    pub(crate) fn of(caller: Option<&Caller>, headers: &HeaderMap) -> Asker {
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
            // A node's name is no user's.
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

    /// Who sends a call, as the door has found out.
    pub(crate) fn of_call(call: &tonic::Extensions) -> Asker {
        call.get::<Asker>().cloned().unwrap_or(Asker::NOBODY)
    }

    /// The same for requests that are checked, and told in the audit log, one by one.
    pub(crate) fn for_each(self) -> Asker {
        if let Some(noted) = &self.noted {
            noted.lock().is_told = true;
        }
        Asker {
            held: None,
            noted: None,
            ..self
        }
    }

    /// Takes note of what a call needs, for its line in the audit log.
    fn note(&self, need: Need<'static>) {
        if let Some(noted) = &self.noted {
            let mut notes = noted.lock();
            if !notes.is_told && notes.needs.last() != Some(&need) {
                notes.needs.push(need);
            }
        }
    }

    /// Takes note of why a call is refused.
    fn note_refusal(&self, error: &GatewayError) {
        if let Some(noted) = &self.noted {
            noted.lock().refusal = Some(error.code());
        }
    }

    /// By what it is known, for the audit log.
    fn known_by(&self) -> String {
        match &self.shown {
            Shown::Process => "process".to_owned(),
            Shown::Nobody => "nothing".to_owned(),
            Shown::Certificate(_) => "certificate".to_owned(),
            Shown::Secret(text) if jwt::is_jwt(text) => "jwt".to_owned(),
            Shown::Secret(text) => secret::kind(text),
        }
    }

    /// Whether it is known by something that ends by itself.
    fn may_end(&self) -> bool {
        matches!(self.shown, Shown::Secret(_))
    }

    fn shows_token(&self) -> bool {
        matches!(&self.shown, Shown::Secret(text) if secret::is_token(text) || jwt::is_jwt(text))
    }

    /// As its certificate has it, whether there is such a user or not.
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
    /// Checks what a message needs. A stream that rests on it ends when the right is gone.
    ///
    /// # Errors
    ///
    /// `UNAUTHENTICATED`, `PERMISSION_DENIED`.
    pub(crate) fn permit(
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
    pub(crate) fn permit_while_held(
        &self,
        asker: &Asker,
        message: &(impl Demands + ?Sized),
    ) -> Result<Hold, GatewayError> {
        if asker.noted.is_some() {
            // What is asked here refuses nothing.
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
        // Whatever changed before it was held, nobody else looks at again.
        check().map(|()| hold)
    }

    /// Has `judged` ask for what it needs, where rights are checked.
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
            // Whether rights are checked is not known yet, and a request could be served by a catalog that
            // comes while it waits.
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

    /// Something of the user who asks; none: it is nobody who is known.
    pub(crate) fn of_user<T>(&self, asker: &Asker, what: impl FnOnce(&User) -> T) -> Option<T> {
        if matches!(asker.shown, Shown::Process | Shown::Nobody) {
            return None;
        }
        let catalog = self.node().catalog();
        self.identify(catalog.access(), asker).ok().map(what)
    }

    /// Checks one need.
    ///
    /// # Errors
    ///
    /// `UNAUTHENTICATED`, `PERMISSION_DENIED`.
    pub(crate) fn permit_one(&self, asker: &Asker, need: &Need<'_>) -> Result<(), GatewayError> {
        self.ask_rights(asker, |user| user(need))
    }

    /// Whether somebody may do anything at all with some keys of a prefix.
    pub(crate) fn knows_of(&self, asker: &Asker, keyspace: &str, prefix: &[u8]) -> bool {
        let catalog = self.node().catalog();
        let access = catalog.access();
        if !access.is_enabled() || matches!(asker.shown, Shown::Process) {
            return true;
        }
        let user = self.identify(access, asker);
        user.is_ok_and(|user| user.knows_of(keyspace, prefix))
    }

    /// Checks again what a stream rests on.
    fn still_permits(&self, asker: &Asker) -> Result<(), GatewayError> {
        let held = asker.held.as_ref().map(HeldNeeds::all);
        let held = held.unwrap_or_default();
        self.ask_rights(asker, |user| {
            user(&Need::User)?;
            held.iter().try_for_each(user)
        })
    }
}
