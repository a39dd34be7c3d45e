//! A request's session: the writes it has seen, the state that a replica therefore needs, and the token in
//! the response.
//!
//! A token constrains every level. Levels that the log serves wait until the committed state has all that the
//! session has seen in either store. `session` and eventual levels merge views until the result has it. The
//! token's format is in `session_token`, and views are in `quorate_eventual`.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_cluster::catalog::KeyspaceView;
use quorate_eventual::{SeenBefore, Wanted};
use quorate_proto::v1;
use quorate_raft::Group;
use quorate_types::causal::Dots;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{Copies, Mode, RangeId, ReadLevel, Revision, boxed_future};
use tokio::time::Instant;

use crate::gateway::Gateway;
use crate::request::consistency;
use crate::request::errors::GatewayError;
use crate::request::errors::text::shortened;
use crate::request::key::identity_of;
use crate::request::receipt::Spent;
use crate::request::session_lineage::{self, Unproven};
use crate::request::session_token::{
    Binding, KeyspaceTag, RANGE_INTERVALS_KEPT, Seen, SessionToken,
};
use crate::routing::leader::Unserved;
use crate::strong::read_point::{CATCH_UP_MAX, ReadRequirement, ReadSnapshot};

/// The token that starts a new session.
const SESSION_BEGIN: &[u8] = &[0];
/// Polling interval while waiting for a replica's log.
const COVER_PAUSE: Duration = Duration::from_millis(5);

/// The data that a response from committed state reveals, besides its revision.
#[derive(Clone, Copy)]
pub(crate) enum Saw<'a> {
    /// Only that a write was committed.
    Nothing,
    /// One key, for which the log has these dots.
    Key(&'a Dots),
    /// Values whose dots are represented only by the revision. A write on another replica cannot tell which
    /// values it replaces until that replica has caught up.
    Values,
}

/// The session state of a request, which may belong to no session.
#[derive(Clone)]
pub(crate) struct Session {
    binding: Binding,
    token: Option<SessionToken>,
    unproven: Unproven,
    /// The token as the client sent it.
    sealed: Bytes,
    /// Whether the client prefers state older than the session to an error.
    best_available: bool,
    /// Whether committed state includes eventual writes, whose dots the log did not assign.
    is_mixed: bool,
}

/// The parameters of a read of the eventual store.
pub(crate) struct Views<'a> {
    /// The level that the receipt reports.
    pub(crate) level: ReadLevel,
    /// How many replicas' views are merged.
    pub(crate) copies: Copies,
    pub(crate) session: &'a Session,
}

impl Session {
    /// The session of a request without a token.
    pub(crate) fn none(binding: Binding) -> Session {
        Session {
            binding,
            token: None,
            unproven: Unproven::new(),
            sealed: Bytes::new(),
            best_available: false,
            is_mixed: false,
        }
    }

    /// Reads the token of a request.
    ///
    /// # Errors
    ///
    /// `TOKEN_INVALID`, see [`SessionToken::decode`].
    pub(crate) fn of(
        binding: Binding,
        consistency: Option<&v1::Consistency>,
    ) -> Result<Session, GatewayError> {
        let Some(consistency) = consistency else {
            return Ok(Session::none(binding));
        };
        let sealed = consistency.session_token.clone();
        let token = match &sealed[..] {
            [] => None,
            SESSION_BEGIN => Some(SessionToken::default()),
            _ => Some(SessionToken::decode(binding, &sealed)?),
        };
        Ok(Session {
            binding,
            token,
            unproven: Unproven::new(),
            sealed,
            best_available: consistency.best_available,
            is_mixed: false,
        })
    }

    /// The protobuf consistency field for this session with `rungs`.
    pub(crate) fn consistency(&self, rungs: Vec<v1::Rung>) -> v1::Consistency {
        v1::Consistency {
            // Any fence has already been executed.
            fence: false,
            rungs,
            session_token: self.sealed.clone(),
            best_available: self.best_available,
        }
    }

    /// The consistency field for a read at `level` that starts a new session.
    pub(crate) fn anew(&self, level: ReadLevel) -> v1::Consistency {
        v1::Consistency {
            rungs: vec![consistency::read_rung_to_wire(level)],
            session_token: Bytes::from_static(SESSION_BEGIN),
            ..v1::Consistency::default()
        }
    }

    /// Whether the request belongs to a session.
    pub(crate) fn is_some(&self) -> bool {
        self.token.is_some()
    }

    /// Whether it has seen something of a range, or of a range that may be its ancestor.
    pub(crate) fn has_seen(&self, range: RangeId) -> bool {
        let mut named = self.token.iter().flat_map(SessionToken::ranges);
        named.any(|(id, _)| id == range) || self.is_inferred(range)
    }

    /// Whether part of its requirement for a range may come from an unrelated range.
    fn is_inferred(&self, range: RangeId) -> bool {
        let token = self.token.as_ref();
        self.has_unproven(range) || token.is_some_and(|token| token.is_at_floor(range))
    }

    /// Whether it requires dots of a range that no write may replace; see [`Unproven`].
    pub(crate) fn has_unproven(&self, range: RangeId) -> bool {
        self.unproven.contains_key(&range)
    }

    /// Its token after each range has committed, by the given revision, all writes that the session has seen
    /// there.
    pub(crate) fn settled(&self, ranges: impl Iterator<Item = (RangeId, Revision)>) -> Bytes {
        let Some(token) = &self.token else {
            return Bytes::new();
        };
        let mut token = token.clone();
        for (range, revision) in ranges {
            token.forget(range, Dots::new(), revision);
        }
        token.encode(self.binding)
    }

    /// The state that a replica of a range must have; empty if there is no session.
    pub(crate) fn wanted(&self, range: RangeId) -> Seen {
        let mut wanted = self.proven(range);
        if let Some(unproven) = self.unproven.get(&range) {
            wanted.join(unproven);
        }
        wanted
    }

    /// The part of that state that is known to belong to the range.
    pub(crate) fn proven(&self, range: RangeId) -> Seen {
        let token = self.token.as_ref();
        token.map_or_else(Seen::default, |token| token.wanted(range))
    }

    /// The requirement on committed state for a read at `level`.
    pub(crate) fn want(&self, level: ReadLevel, range: RangeId) -> ReadRequirement {
        ReadRequirement::Level(level, self.wanted(range).revision)
    }

    /// The requirement on the eventual store's views.
    pub(crate) fn wanted_of_views(&self, range: RangeId, deadline: Instant) -> Wanted {
        Wanted {
            dots: self.wanted(range).all(),
            best_by: self.best_available.then(|| self.patience(deadline)),
        }
    }

    /// The writes that an eventual write must causally follow.
    pub(crate) fn seen_before(&self, range: RangeId) -> SeenBefore {
        let seen = self.wanted(range);
        SeenBefore {
            dots: seen.all(),
            is_coarse: seen.is_coarse,
        }
    }

    /// The deadline for a replica to catch up.
    fn patience(&self, deadline: Instant) -> Instant {
        let now = Instant::now();
        let left = deadline.saturating_duration_since(now);
        // With `best_available`, leave time to serve the read anyway.
        let given = if self.best_available { left / 2 } else { left };
        now + given.min(CATCH_UP_MAX)
    }

    /// The token after an access to a replica's committed state; empty if there is no session. Call it after
    /// reading the replica.
    pub(crate) fn after_log(&self, group: &Group, revision: Revision, saw: Saw<'_>) -> Bytes {
        let seen = match saw {
            Saw::Nothing => Seen::default(),
            Saw::Key(context) => Seen::of_context(context),
            Saw::Values => Seen {
                is_coarse: self.is_mixed,
                ..Seen::default()
            },
        };
        // A write of a cross-range transaction has the revision of the decision, but the dot of a later
        // entry.
        let newest = match saw {
            Saw::Values if self.is_mixed => group.last_committed(),
            _ => Revision::ZERO,
        };
        let seen = Seen {
            revision: seen.revision.max(revision).max(newest),
            ..seen
        };
        self.after(group.range_id(), &seen, Some(group))
    }

    /// The token after the session has seen `seen` in a range; empty if there is no session. `group` is the
    /// local replica, if any.
    pub(crate) fn after(&self, range: RangeId, seen: &Seen, group: Option<&Group>) -> Bytes {
        let Some(token) = &self.token else {
            return Bytes::new();
        };
        let mut token = token.clone();
        token.saw(range, seen);
        let dots = token.wanted(range).dots;
        if let Some(group) = group.filter(|_| dots.intervals() > RANGE_INTERVALS_KEPT) {
            let left = group.uncommitted(None, &dots);
            // Read the revision afterwards, so that it covers all dots that are dropped.
            token.forget(range, left, group.last_committed());
        }
        token.encode(self.binding)
    }

    /// Merges `tokens` into this session's token; empty if there is no session.
    pub(crate) fn joined<'a>(&self, tokens: impl Iterator<Item = &'a Bytes>) -> Bytes {
        let Some(token) = &self.token else {
            return Bytes::new();
        };
        let mut token = token.clone();
        for sealed in tokens.filter(|sealed| !sealed.is_empty()) {
            // This node or a peer has just issued these. One that cannot be decoded is skipped.
            if let Ok(other) = SessionToken::decode(self.binding, sealed) {
                token.join(&other);
            }
        }
        token.encode(self.binding)
    }
}

/// Describes missing writes, for a receipt or an error.
pub(crate) fn in_words(missing: &Dots) -> String {
    if missing.is_empty() {
        String::new()
    } else {
        shortened(&format!("writes {missing}"))
    }
}

impl Gateway {
    /// The session of a request of a keyspace.
    ///
    /// # Errors
    ///
    /// `TOKEN_INVALID`, see [`SessionToken::decode`].
    pub(crate) fn session(
        &self,
        keyspace: &KeyspaceView,
        consistency: Option<&v1::Consistency>,
    ) -> Result<Session, GatewayError> {
        let session = Session::of(self.binding(keyspace), consistency)?;
        if is_planted(Bug::IgnoreTokens) {
            return Ok(Session::none(self.binding(keyspace)));
        }
        let mut session = Session {
            is_mixed: keyspace.options.mode == Mode::Mixed,
            ..session
        };
        if let Some(token) = &mut session.token {
            let catalog = self.node().catalog();
            session.unproven = session_lineage::translate(token, &catalog, keyspace);
        }
        Ok(session)
    }

    /// Advances the log of a range to a revision that a session may have seen in another range. The
    /// views of an idle range would never reach it otherwise.
    pub(crate) fn advance_for_session(&self, session: &Session, range: RangeId) {
        if session.is_inferred(range)
            && let Some(group) = self.node().group(range)
            && let revision = session.wanted(range).revision
            && group.closed() < revision
        {
            group.close_in_background(revision, CATCH_UP_MAX);
        }
    }

    /// The cluster and keyspace identity that the keyspace's tokens are bound to.
    pub(crate) fn binding(&self, keyspace: &KeyspaceView) -> Binding {
        (self.cluster(), KeyspaceTag::of(&identity_of(keyspace)))
    }

    /// Like `stand`, but also waits for the writes that the session has seen in either store, for `key` or
    /// for the whole range.
    pub(crate) async fn stand_in_session(
        &self,
        group: &Arc<Group>,
        key: Option<&[u8]>,
        want: ReadRequirement,
        session: &Session,
        deadline: Instant,
    ) -> Result<ReadSnapshot, Unserved> {
        let missing = match (want, session.is_some()) {
            (ReadRequirement::Level(..), true) => {
                let covered = self.cover(group, key, session, deadline);
                covered.await.map_err(Unserved::NotNow)?
            }
            (ReadRequirement::Level(..), false) | (ReadRequirement::At(_), _) => String::new(),
        };
        let spent = Spent::begin();
        match self.stand(group, key, want, deadline).await {
            Ok(standing) => Ok(ReadSnapshot {
                missing,
                ..standing
            }),
            Err(Unserved::NotNow(GatewayError::NotCaughtUp { wanted, .. }))
                if session.best_available && !needs_more(want) =>
            {
                Ok(ReadSnapshot {
                    missing: format!("the log up to {wanted} {missing}")
                        .trim_end()
                        .to_owned(),
                    ..self.newest(group, spent.confirmed())
                })
            }
            Err(unmet) => Err(unmet),
        }
    }

    /// Waits until the locally applied log has the writes that the session has seen, for `key` or for the
    /// whole range. With `best_available`, returns a description of the missing writes instead of failing.
    #[boxed_future]
    pub(crate) async fn cover(
        &self,
        group: &Group,
        key: Option<&[u8]>,
        session: &Session,
        deadline: Instant,
    ) -> Result<String, GatewayError> {
        let range = group.range_id();
        let dots = session.wanted(range).dots;
        let mut missing = group.uncommitted(key, &dots);
        if missing.is_empty() {
            return Ok(String::new());
        }
        let until = session.patience(deadline);
        if let Some(key) = key {
            // A fence speeds up absorption. If it fails, regular absorption may still be in time.
            let key = Bytes::copy_from_slice(key);
            if let Err(error) = self.eventual().fence(range, &key, until).await {
                tracing::debug!(%range, %error, "failed to fence a session's writes");
            }
        }
        loop {
            missing = group.uncommitted(key, &missing);
            if missing.is_empty() {
                return Ok(String::new());
            }
            let again = Instant::now() + COVER_PAUSE;
            if again >= until {
                break;
            }
            tokio::time::sleep_until(again).await;
        }
        if session.best_available {
            return Ok(in_words(&missing));
        }
        let missing = Box::new(missing);
        Err(GatewayError::SessionBehind { range, missing })
    }
}

/// Whether the level has a guarantee beyond the session's, which `best_available` must not weaken.
fn needs_more(want: ReadRequirement) -> bool {
    !matches!(
        want,
        ReadRequirement::Level(ReadLevel::Session | ReadLevel::Stale, _)
    )
}

/// The protobuf consistency field for one level and a session.
pub(crate) fn consistency_of(level: ReadLevel, session: &Session) -> v1::Consistency {
    session.consistency(vec![consistency::read_rung_to_wire(level)])
}
