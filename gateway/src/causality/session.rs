//! A request's session: the writes it has seen, the state that a replica therefore needs, and the token in
//! the response.
//!
//! A token constrains every level. Levels that the log serves wait until the committed state has all that the
//! session has seen in either store. `session` and eventual levels merge views until the result has it. The
//! token's format is in `session_token`, and views are in `quorate_eventual`.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt;
use quorate_cluster::catalog::KeyspaceView;
use quorate_eventual::{SessionDots, SessionRequirement};
use quorate_proto::v1;
use quorate_raft::Group;
use quorate_types::causal::Dots;
use quorate_types::expiry_clock::SeenExpiries;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{Copies, Mode, RangeId, ReadLevel, Revision, Timestamp, boxed_future};
use tokio::time::Instant;

use crate::causality::Causality;
use crate::causality::session_expiry::seen_expiries;
use crate::request::consistency;
use crate::request::deadline::before_fallback;
use crate::request::errors::GatewayError;
use crate::request::errors::text::truncate_message;
use crate::request::fields::SESSION_BEGIN;
use crate::request::key::{KeyRef, identity_of};
use crate::request::session_lineage::{self, UnprovenEntries};
use crate::request::session_token::{
    Binding, KeyspaceTag, MIXED_INTERVALS_MAX, RANGE_INTERVALS_KEPT, RANGE_INTERVALS_MAX,
    SeenWrites, SessionToken,
};
use crate::timers::{Backoff, CATCH_UP_TIMEOUT};

/// The state that a read requires of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadRequirement {
    /// The newest state that the level guarantees, and at least this revision, which the session has seen.
    Level(ReadLevel, Revision),
    /// The state as of one revision.
    At(Revision),
}

/// Most ranges whose inherited writes one request asks for at the same time.
const LEARN_CONCURRENCY: usize = 16;

/// The data that a response from committed state reveals, besides its revision.
#[derive(Clone, Copy)]
pub(crate) enum Observed<'a> {
    /// Only that a write of this encoded key was committed.
    Write(&'a [u8]),
    /// One encoded key, for which the log has the dots `seen`. The read has `hidden` some of their values.
    Key { key: &'a [u8], seen: &'a Dots, hidden: &'a Dots },
    /// Values whose dots are represented only by the revision. A write on another replica cannot tell which
    /// values it replaces until that replica has caught up.
    Values,
}

/// The session state of a request, which may belong to no session.
#[derive(Clone)]
pub(crate) struct Session {
    binding: Binding,
    token: Option<SessionToken>,
    unproven: UnprovenEntries,
    /// The token as the client sent it.
    sealed: Bytes,
    /// Whether the client prefers state older than the session to an error.
    pub(crate) best_available: bool,
    /// Whether committed state includes eventual writes, whose dots the log did not assign.
    is_mixed: bool,
    /// `None` without a token, and at a revision that the client has chosen.
    expiries: Option<Arc<SeenExpiries>>,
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
            unproven: UnprovenEntries::new(),
            sealed: Bytes::new(),
            best_available: false,
            is_mixed: false,
            expiries: None,
        }
    }

    /// Reads the token of a request.
    ///
    /// # Errors
    ///
    /// `TOKEN_INVALID`, see [`SessionToken::decode`].
    pub(crate) fn from_consistency(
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
            unproven: UnprovenEntries::new(),
            sealed,
            best_available: consistency.best_available,
            is_mixed: false,
            expiries: None,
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
            no_session: false,
        }
    }

    /// The consistency field for a read at `level` that starts a new session.
    pub(crate) fn new_session_consistency(&self, level: ReadLevel) -> v1::Consistency {
        v1::Consistency {
            rungs: vec![consistency::read_rung_to_wire(level)],
            session_token: Bytes::from_static(SESSION_BEGIN),
            ..v1::Consistency::default()
        }
    }

    /// Whether the request belongs to a session.
    pub(crate) fn has_token(&self) -> bool {
        self.token.is_some()
    }

    /// What it has seen expire.
    pub(crate) fn expiries(&self) -> Option<&SeenExpiries> {
        self.expiries.as_deref()
    }

    /// For a read at a revision that the client has chosen, which shows values that have expired since.
    pub(crate) fn ignore_expiries(&mut self) {
        self.expiries = None;
    }

    /// As [`Session::ignore_expiries`], also for the peers that read its pages: they cannot tell who chose the revision.
    pub(crate) fn ignore_expiries_on_peers(&mut self) {
        self.ignore_expiries();
        if self.token.as_ref().is_some_and(|token| token.expired_until != Timestamp::ZERO)
            && let Ok(mut token) = SessionToken::decode(self.binding, &self.sealed)
        {
            token.expired_until = Timestamp::ZERO;
            self.sealed = token.encode(self.binding);
        }
    }

    /// Whether it has seen something of a range, or of a range that may be its ancestor.
    pub(crate) fn has_seen(&self, range: RangeId) -> bool {
        let mut entries = self.token.iter().flat_map(SessionToken::ranges);
        entries.any(|(id, _)| id == range) || self.is_inferred(range)
    }

    /// Whether part of its requirement for a range may come from an unrelated range.
    fn is_inferred(&self, range: RangeId) -> bool {
        let token = self.token.as_ref();
        self.unproven.contains_key(&range) || token.is_some_and(|token| token.is_at_floor(range))
    }

    /// Whether its requirement for a range does not identify the values that it has seen.
    pub(crate) fn is_coarse(&self, range: RangeId) -> bool {
        self.required(range).is_coarse
    }

    /// Its token after each range has committed, by the given revision, all writes that the session has seen
    /// there.
    pub(crate) fn token_after_commit(
        &self,
        ranges: impl Iterator<Item = (RangeId, Revision)>,
    ) -> Bytes {
        let Some(token) = &self.token else {
            return Bytes::new();
        };
        let mut token = token.clone();
        for (range, revision) in ranges {
            token.drop_committed_dots(range, Dots::new(), revision);
        }
        self.seal(token)
    }

    /// The state that a replica of a range must have; empty if there is no session.
    pub(crate) fn required(&self, range: RangeId) -> Cow<'_, SeenWrites> {
        let mut wanted = self.proven(range);
        if let Some(unproven) = self.unproven.get(&range) {
            wanted.to_mut().merge(unproven);
        }
        wanted
    }

    /// The part of that state that is known to belong to the range.
    fn proven(&self, range: RangeId) -> Cow<'_, SeenWrites> {
        let token = self.token.as_ref();
        token.map_or_else(Cow::default, |token| token.required(range))
    }

    /// The requirement on committed state for a read at `level`.
    pub(crate) fn requirement(&self, level: ReadLevel, range: RangeId) -> ReadRequirement {
        ReadRequirement::Level(level, self.required(range).revision)
    }

    /// The requirement on the eventual store's views.
    pub(crate) fn eventual_requirement(
        &self,
        range: RangeId,
        deadline: Instant,
    ) -> SessionRequirement {
        SessionRequirement {
            dots: self.required(range).to_dots(),
            best_effort_after: self.best_available.then(|| self.catch_up_deadline(deadline)),
        }
    }

    /// The writes that an eventual write must causally follow.
    pub(crate) fn before_eventual_write(
        &self,
        key_ref: &KeyRef<'_>,
        deadline: Instant,
    ) -> SessionDots {
        if !self.has_token() {
            return SessionDots::default();
        }
        let seen = self.required(key_ref.range.id);
        let mut awaited = self.eventual_requirement(key_ref.range.id, deadline);
        let mut replaced = Dots::new();
        // A coordinator can replace only those parts of a typed key that it knows.
        if !seen.is_coarse && !key_ref.keyspace.options.conflict.is_typed() {
            replaced = seen.keys.replaced_by(&key_ref.key);
            awaited.dots = seen.unattributed().without(&replaced);
        }
        SessionDots { dots: seen.to_dots(), replaced, awaited }
    }

    /// The dots that a strong write of `key` lists as seen, and whether it must first wait until the log has the
    /// session's other writes, to replace them as committed values. `uncommitted` filters out committed dots.
    pub(crate) fn before_strong_write(
        &self,
        range: RangeId,
        key: &[u8],
        uncommitted: impl FnOnce(Dots) -> Dots,
    ) -> (Dots, bool) {
        if !(self.has_token() && self.is_mixed) {
            return (Dots::new(), false);
        }
        let seen = self.proven(range);
        let unlisted = if seen.is_widened {
            seen.dots.clone()
        } else {
            uncommitted(seen.dots.without(&seen.keys.replaced_by(key)))
        };
        let must_wait = seen.is_widened
            || self.unproven.contains_key(&range)
            || !seen.keys.unattributed(&unlisted).is_empty();
        // Committed values are replaced anyway, but those that the session had not seen are counted.
        (seen.to_dots().without(&unlisted), must_wait)
    }

    /// The deadline for a replica to catch up. With `best_available`, it leaves time to serve the read anyway.
    fn catch_up_deadline(&self, deadline: Instant) -> Instant {
        if self.best_available {
            before_fallback(deadline, CATCH_UP_TIMEOUT)
        } else {
            deadline.min(Instant::now() + CATCH_UP_TIMEOUT)
        }
    }

    /// The token after an access to a replica's committed state; empty if there is no session. Call it after
    /// reading the replica.
    pub(crate) fn token_after_log_access(
        &self,
        group: &Group,
        revision: Revision,
        observed: Observed<'_>,
    ) -> Bytes {
        if !self.has_token() {
            return Bytes::new();
        }
        let seen = match observed {
            Observed::Write(_) => SeenWrites::default(),
            Observed::Key { seen, .. } => SeenWrites::from_context(seen),
            Observed::Values => SeenWrites { is_coarse: self.is_mixed, ..SeenWrites::default() },
        };
        // A write of a cross-range transaction has the revision of the decision, but the dot of a later
        // entry.
        let newest = match observed {
            Observed::Values if self.is_mixed => group.last_committed(),
            _ => Revision::ZERO,
        };
        let seen = SeenWrites { revision: seen.revision.max(revision).max(newest), ..seen };
        let seen = match observed {
            Observed::Write(key) if self.is_mixed => seen.for_key(key),
            Observed::Key { key, hidden, .. } if self.is_mixed => seen.for_read(key, hidden),
            Observed::Write(_) | Observed::Key { .. } | Observed::Values => seen,
        };
        self.token_after(group.range_id(), || seen, Some(group))
    }

    /// The token after the session has seen `seen` in a range; empty if there is no session. `group` is the
    /// local replica, if any.
    pub(crate) fn token_after(
        &self,
        range: RangeId,
        seen: impl FnOnce() -> SeenWrites,
        group: Option<&Group>,
    ) -> Bytes {
        let Some(token) = &self.token else {
            return Bytes::new();
        };
        let mut token = token.clone();
        token.record(range, &seen());
        let intervals = token.required(range).dots.intervals();
        if let Some(group) = group.filter(|_| intervals > RANGE_INTERVALS_KEPT) {
            drop_committed_dots(&mut token, group);
        }
        self.seal(token)
    }

    /// Merges `tokens` into this session's token; empty if there is no session.
    pub(crate) fn merge_tokens<'a>(&self, tokens: impl Iterator<Item = &'a Bytes>) -> Bytes {
        let Some(token) = &self.token else {
            return Bytes::new();
        };
        let mut token = token.clone();
        for sealed in tokens.filter(|sealed| !sealed.is_empty()) {
            // This node or a peer has just issued these. One that cannot be decoded is skipped.
            if let Ok(other) = SessionToken::decode(self.binding, sealed) {
                token.merge(&other);
            }
        }
        self.seal(token)
    }

    /// Encodes a token for the client, within its size limits.
    fn seal(&self, mut token: SessionToken) -> Bytes {
        token.limit_intervals(if self.is_mixed { MIXED_INTERVALS_MAX } else { 0 });
        token.limit_keys();
        if let Some(expiries) = &self.expiries {
            token.expired_until = token.expired_until.max(expiries.latest());
        }
        token.encode(self.binding)
    }
}

/// Replaces the dots that a replica has committed by its revision.
fn drop_committed_dots(token: &mut SessionToken, group: &Group) {
    let range = group.range_id();
    let uncommitted = group.uncommitted(None, &token.required(range).dots);
    // Read the revision afterwards, so that it covers all dots that are dropped.
    token.drop_committed_dots(range, uncommitted, group.last_committed());
}

/// Describes missing writes, for a receipt or an error.
pub(crate) fn describe_missing(missing: &Dots) -> String {
    if missing.is_empty() { String::new() } else { truncate_message(&format!("writes {missing}")) }
}

impl Causality {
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
        let session = Session::from_consistency(self.binding(keyspace), consistency)?;
        if is_planted(Bug::IgnoreTokens) {
            return Ok(Session::none(self.binding(keyspace)));
        }
        let mut session = Session { is_mixed: keyspace.options.mode == Mode::Mixed, ..session };
        if let Some(token) = &mut session.token {
            session.expiries = seen_expiries(token.expired_until, &self.node);
            let catalog = self.node.catalog();
            session.unproven = session_lineage::translate(token, &catalog, keyspace);
            for (range, seen) in &mut session.unproven {
                if let Some(inherited) = self.eventual_store.inherited_dots(*range) {
                    seen.dots = seen.dots.intersection(&inherited);
                }
            }
            if session.is_mixed {
                self.shorten_token(token);
            }
        }
        Ok(session)
    }

    /// Learns which writes the possible successors of a token's `ranges` have inherited, for at most half of the time
    /// left. If that fails, the session also waits for writes that may belong to other ranges.
    #[boxed_future]
    pub(crate) async fn learn_inherited_dots(
        &self,
        keyspace: &str,
        ranges: &[RangeId],
        deadline: Instant,
    ) {
        let catalog = self.node.catalog();
        let Some(keyspace) = catalog.keyspace(keyspace) else {
            return;
        };
        let ended = ranges.iter().filter(|range| !catalog.serves(**range));
        let possible: BTreeSet<RangeId> = ended
            .flat_map(|range| session_lineage::possible_successors(keyspace, *range))
            .collect();
        let learn = |range| async move {
            if let Err(error) = self.eventual_store.learn_inherited_dots(range).await {
                tracing::debug!(%range, %error, "failed to learn the inherited writes");
            }
        };
        let learned = futures::stream::iter(possible).for_each_concurrent(LEARN_CONCURRENCY, learn);
        let until = before_fallback(deadline, self.node.scaled_timeout(CATCH_UP_TIMEOUT));
        let _ = tokio::time::timeout_at(until, learned).await;
    }

    /// Drops the committed dots of long and widened entries. A request for several ranges would otherwise
    /// keep them, because it merges the tokens of its parts.
    fn shorten_token(&self, token: &mut SessionToken) {
        let groups: Vec<Arc<Group>> = token
            .ranges()
            .filter(|(_, seen)| seen.is_widened || seen.dots.intervals() > RANGE_INTERVALS_MAX)
            .filter_map(|(range, _)| self.node.group(range))
            .collect();
        for group in groups {
            drop_committed_dots(token, &group);
        }
    }

    /// Advances the log of a range to a revision that a session may have seen in another range. The
    /// views of an idle range would never reach it otherwise.
    pub(crate) fn advance_for_session(&self, session: &Session, range: RangeId) {
        if session.is_inferred(range)
            && let Some(group) = self.node.group(range)
            && let revision = session.required(range).revision
            && group.closed() < revision
        {
            group.close_in_background(revision, CATCH_UP_TIMEOUT);
        }
    }

    /// The cluster and keyspace identity that the keyspace's tokens are bound to.
    pub(crate) fn binding(&self, keyspace: &KeyspaceView) -> Binding {
        (self.cluster, KeyspaceTag::from_identity(&identity_of(keyspace)))
    }

    /// Waits until the locally applied log has the writes that the session has seen, for `key` or for the
    /// whole range. With `best_available`, returns a description of the missing writes instead of failing.
    #[boxed_future]
    pub(crate) async fn await_session_commits(
        &self,
        group: &Group,
        key: Option<&[u8]>,
        session: &Session,
        deadline: Instant,
    ) -> Result<String, GatewayError> {
        let range = group.range_id();
        let (required, until) = (session.required(range), session.catch_up_deadline(deadline));
        let missing = self.await_commits(group, key, &required.dots, until).await;
        if missing.is_empty() || session.best_available {
            return Ok(describe_missing(&missing));
        }
        Err(GatewayError::SessionBehind { range, missing: Box::new(missing) })
    }

    /// Waits until the locally applied log has `dots`, for `key` or for the whole range. Returns those that it still lacks
    /// at `until`.
    pub(crate) async fn await_commits(
        &self,
        group: &Group,
        key: Option<&[u8]>,
        dots: &Dots,
        until: Instant,
    ) -> Dots {
        let range = group.range_id();
        let mut missing = group.uncommitted(key, dots);
        if missing.is_empty() {
            return missing;
        }
        if let Some(key) = key {
            // A fence speeds up absorption. If it fails, regular absorption may still be in time.
            let key = Bytes::copy_from_slice(key);
            if let Err(error) = self.eventual_store.fence(range, &key, until).await {
                tracing::debug!(%range, %error, "failed to fence a session's writes");
            }
        }
        let mut backoff = Backoff::default();
        loop {
            missing = group.uncommitted(key, &missing);
            if missing.is_empty() || !backoff.wait(Some(group), until).await {
                return missing;
            }
        }
    }
}

/// The protobuf consistency field for one level and a session.
pub(crate) fn consistency_of(level: ReadLevel, session: &Session) -> v1::Consistency {
    session.consistency(vec![consistency::read_rung_to_wire(level)])
}
