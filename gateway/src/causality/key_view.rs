//! The client's view of a key in either store: its values, their resolved result and its causal context. Also
//! decodes the contexts that clients send, and runs fences, which commit eventual writes to the log.
//!
//! `read` and `eventual` choose the replicas, and `quorate_types::causal` evaluates values.

use std::cell::LazyCell;

use bytes::Bytes;
use prost::Message;
use quorate_cluster::catalog::KeyspaceView;
use quorate_eventual::EventualError;
use quorate_proto::v1;
use quorate_raft::machine::live_values;
use quorate_raft::{CommittedReader, Group};
use quorate_storage::engine::Version;
use quorate_types::causal::{
    Context as Seen, ContextSource, Dot, Dots, KeyState, Value, has_value, log_dot, part_expiries,
};
use quorate_types::limits::RESPONSE_MAX_BYTES;
use quorate_types::{ConflictPolicy, ExpiryClock, Mode, RangeId, Revision, probe};

use crate::causality::row::row;
use crate::causality::session::Session;
use crate::causality::{Causality, typed};
use crate::planted_bugs;
use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::errors::range::from_engine_error;
use crate::request::key::{KeyRef, range_of};
use crate::request::response::key_value;

/// A key as it is returned to clients.
#[derive(Default)]
pub(crate) struct KeyView {
    pub(crate) entry: Option<v1::KeyValue>,
    pub(crate) siblings: Vec<v1::KeyValue>,
    /// The number of live values besides the first.
    pub(crate) sibling_count: usize,
    pub(crate) typed: Option<v1::TypedValue>,
    /// See `GetResponse::parts_expire_at`.
    pub(crate) parts_expire_at: Vec<u64>,
    pub(crate) context: Bytes,
    /// The dots of the context, if the key was read from committed state.
    pub(crate) seen: Option<Dots>,
    /// The values that it hides as expired, and that `context` leaves out; see [`KeyState::hidden_values`].
    pub(crate) hidden: Dots,
}

impl KeyView {
    /// Converts it to a [row](super::row); `None`: the key does not exist.
    pub(crate) fn into_row(self) -> Option<v1::KeyValue> {
        Some(row(self.entry?, self.siblings.len(), self.typed))
    }

    fn encoded_bytes(&self) -> usize {
        let values = self.entry.iter().chain(&self.siblings);
        let typed = self.typed.as_ref().map_or(0, Message::encoded_len);
        typed + values.map(Message::encoded_len).sum::<usize>()
    }

    /// For a watch, which must get past a key that exceeds a message: such a key shows only its
    /// first value and the number of the others, like a row of a scan.
    pub(crate) fn truncate_for_event(mut self) -> KeyView {
        if self.encoded_bytes() > RESPONSE_MAX_BYTES {
            (self.siblings, self.typed) = (Vec::new(), None);
            if let Some(entry) = &mut self.entry {
                entry.siblings = u32::try_from(self.sibling_count).unwrap_or(u32::MAX);
            }
        }
        self
    }

    /// Converts it to the response of a get.
    ///
    /// # Errors
    ///
    /// `TOO_MANY_SIBLINGS` if the values exceed [`RESPONSE_MAX_BYTES`] together.
    pub(crate) fn into_get_response(
        self,
        mut receipt: v1::Receipt,
    ) -> Result<v1::GetResponse, GatewayError> {
        let (bytes, max_bytes) = (self.encoded_bytes(), RESPONSE_MAX_BYTES);
        if bytes > max_bytes {
            return Err(EventualError::KeyTooLarge { bytes, max_bytes }.into());
        }
        receipt.siblings = u32::try_from(self.sibling_count).unwrap_or(u32::MAX);
        receipt.context = self.context;
        Ok(v1::GetResponse {
            found: self.entry.is_some(),
            entry: self.entry,
            siblings: self.siblings,
            receipt: Some(receipt),
            typed: self.typed,
            parts_expire_at: self.parts_expire_at,
            ..v1::GetResponse::default()
        })
    }
}

impl Causality {
    /// Whether `state` differs from the key's committed state. A node without a replica of the range cannot
    /// tell, and reports any live value as tentative.
    pub(crate) fn is_tentative(
        &self,
        key_ref: &KeyRef<'_>,
        state: &KeyState,
    ) -> Result<bool, GatewayError> {
        if key_ref.keyspace.options.mode != Mode::Mixed {
            return Ok(false);
        }
        let differs =
            self.eventual_store.differs_from_log(key_ref.range.id, &key_ref.key, state)?;
        Ok(differs.unwrap_or(has_value(state.live())))
    }

    /// Runs the request's fence, if it has one.
    ///
    /// # Errors
    ///
    /// The mode or level does not allow a fence, or the fence was not committed in time. The only possible
    /// effect is that the log has absorbed more writes.
    pub(crate) async fn fence(
        &self,
        keyspace: &KeyspaceView,
        user_key: &Bytes,
        consistency: Option<&v1::Consistency>,
        context: &Context,
    ) -> Result<(), GatewayError> {
        let Some(consistency) = consistency.filter(|consistency| consistency.fence) else {
            return Ok(());
        };
        let is_strong = |rung: &v1::Rung| {
            [v1::Level::Linearizable as i32, v1::Level::Unspecified as i32].contains(&rung.level)
        };
        if keyspace.options.mode != Mode::Mixed || !consistency.rungs.iter().all(is_strong) {
            let problem = "a fence requires level linearizable and a keyspace in mixed mode";
            return Err(GatewayError::field("consistency.fence", problem));
        }
        let (range, key) = range_of(keyspace, user_key, context)?;
        let fenced = Box::pin(self.eventual_store.fence(range.id, &key, context.deadline));
        match fenced.await {
            Ok(_) => Ok(()),
            // Even if the fence was committed, the request itself has not started.
            Err(EventualError::NotCommitted { range, .. }) => {
                let error = EventualError::TooFewResponses { range, required: 1, responded: 0 };
                Err(self.router.convert_read_error(error, range))
            }
            Err(error) => Err(self.router.convert_read_error(error, range.id)),
        }
    }

    /// The committed state of a key in a mixed keyspace: its values, and the context that the reader sends
    /// back with its next write to either store.
    pub(crate) fn committed_key_view(
        &self,
        key_ref: &KeyRef<'_>,
        group: &Group,
        reader: &CommittedReader<'_>,
    ) -> Result<KeyView, GatewayError> {
        let (version, seen) = group.version_and_seen(&key_ref.key).map_err(from_engine_error)?;
        let range = group.range_id();
        let mut view = self.version_view(key_ref, version.clone(), reader)?;
        view.context = match version {
            None => self.seal_context(key_ref, &seen, ContextSource { range, shown: None }),
            // The usual case needs no decoding.
            Some(it) if it.causal.is_none() && view.entry.is_some() => {
                let shown = Some(log_dot(Revision(it.revision)));
                self.seal_context(key_ref, &seen, ContextSource { range, shown })
            }
            Some(it) => {
                let live =
                    live_values(&key_ref.key, Some(it.clone())).map_err(from_engine_error)?;
                let state = KeyState::new(live, seen.clone());
                if state.live().any(|(_, value)| value.expiry.is_some()) {
                    // The reader's clock has advanced, so this hides at least what the view does.
                    let shown = reader.values(&key_ref.key, it).map_err(from_engine_error)?;
                    let is_hidden = |dot: Dot, _: &Value| {
                        shown.binary_search_by_key(&dot, |(dot, _)| *dot).is_err()
                    };
                    view.hidden = state.hidden_values(key_ref.keyspace.options.conflict, is_hidden);
                }
                self.reader_context(key_ref, range, &state, &view.hidden)
            }
        };
        view.seen = Some(seen);
        Ok(view)
    }

    /// A key in the eventual store as a session's get returns it, with its context.
    pub(crate) fn eventual_key_view(
        &self,
        key_ref: &KeyRef<'_>,
        state: &KeyState,
        session: &Session,
    ) -> Result<KeyView, GatewayError> {
        let policy = key_ref.keyspace.options.conflict;
        let now = self.read_clock(session, policy, state);
        let mut view = self.key_view_at(key_ref, state, now)?;
        view.hidden = state.hidden_values(policy, |_, value| !value.is_visible(now));
        view.context = self.reader_context(key_ref, key_ref.range.id, state, &view.hidden);
        Ok(view)
    }

    /// The context of a get that has read `state` in `range`, and has not returned the `hidden` values.
    fn reader_context(
        &self,
        key_ref: &KeyRef<'_>,
        range: RangeId,
        state: &KeyState,
        hidden: &Dots,
    ) -> Bytes {
        let source =
            self.context_source(range, state.live().filter(|(dot, _)| !hidden.contains(*dot)));
        if hidden.is_empty() {
            return self.seal_context(key_ref, &planted_bugs::context(state), source);
        }
        probe!("expiry: hidden value left out of a context");
        self.seal_context(key_ref, &state.context_without(hidden), source)
    }

    /// The source of a context that `range` issues for a key with these live values.
    pub(crate) fn context_source<'a>(
        &self,
        range: RangeId,
        mut live: impl Iterator<Item = &'a (Dot, Value)>,
    ) -> ContextSource {
        let now = LazyCell::new(|| self.node.expiry_clock());
        let visible = live.find(|(_, value)| value.expiry.is_none() || value.is_visible(*now));
        ContextSource { range, shown: visible.map(|(dot, _)| *dot) }
    }

    /// The context of a key for a client.
    pub(crate) fn seal_context(
        &self,
        key_ref: &KeyRef<'_>,
        seen: &Dots,
        source: ContextSource,
    ) -> Bytes {
        key_ref.with_binding(self.node.cluster(), |binding| Seen::seal(seen, binding, source).0)
    }

    /// The client's view of a committed version of a key.
    pub(crate) fn version_view(
        &self,
        key_ref: &KeyRef<'_>,
        version: Option<Version>,
        reader: &CommittedReader<'_>,
    ) -> Result<KeyView, GatewayError> {
        let Some(version) = version else {
            return Ok(KeyView::default());
        };
        if version.causal.is_none() {
            let shown =
                reader.first_value(&key_ref.key, Some(version)).map_err(from_engine_error)?;
            let entry = shown.map(|it| key_value(key_ref.user_key.clone(), it));
            return Ok(KeyView { entry, ..KeyView::default() });
        }
        let revision = version.revision;
        let live = reader.values(&key_ref.key, version).map_err(from_engine_error)?;
        self.values_view(key_ref, revision, live, ExpiryClock::BEFORE_ALL)
    }

    /// The client's view of those values of the version at `revision` that have not expired at `now`.
    pub(crate) fn values_view(
        &self,
        key_ref: &KeyRef<'_>,
        revision: u64,
        live: Vec<(Dot, Value)>,
        now: ExpiryClock,
    ) -> Result<KeyView, GatewayError> {
        let mut view = self.key_view_at(key_ref, &KeyState::new(live, Dots::new()), now)?;
        // All values are stored in one version, so compares use that version's revision.
        for value in view.entry.iter_mut().chain(&mut view.siblings) {
            value.revision = revision;
        }
        Ok(view)
    }

    /// The client's view of a key, without its context.
    pub(crate) fn key_view(
        &self,
        key_ref: &KeyRef<'_>,
        state: &KeyState,
    ) -> Result<KeyView, GatewayError> {
        self.key_view_at(key_ref, state, self.node.expiry_clock())
    }

    /// As [`Causality::key_view`], for a row that a session reads.
    pub(crate) fn session_view(
        &self,
        key_ref: &KeyRef<'_>,
        state: &KeyState,
        session: &Session,
    ) -> Result<KeyView, GatewayError> {
        let now = self.read_clock(session, key_ref.keyspace.options.conflict, state);
        self.key_view_at(key_ref, state, now)
    }

    fn key_view_at(
        &self,
        key_ref: &KeyRef<'_>,
        state: &KeyState,
        now: ExpiryClock,
    ) -> Result<KeyView, GatewayError> {
        let policy = key_ref.keyspace.options.conflict;
        let state = planted_bugs::returned_state(policy, state);
        let reading = quorate_types::causal::evaluate(policy, &state, now);
        let reading = reading.map_err(EventualError::from)?;
        let typed = typed::value(&reading);
        let expiries = part_expiries(policy, &state, &reading, now, || self.node.expiry_clock());
        let last_expiry = expiries.iter().try_fold(0, |last, at| Some(at.as_ref()?.0.max(last)));
        let mut values = typed::values(key_ref.user_key, &reading).into_iter();
        let entry = values.next().or_else(|| {
            typed.is_some().then(|| v1::KeyValue {
                key: key_ref.user_key.clone(),
                expires_at: last_expiry.unwrap_or(0),
                ..v1::KeyValue::default()
            })
        });
        Ok(KeyView {
            entry,
            siblings: values.collect(),
            sibling_count: reading.siblings().saturating_sub(1),
            typed,
            parts_expire_at: expiries.into_iter().map(|at| at.map_or(0, |at| at.0)).collect(),
            context: Bytes::new(),
            seen: None,
            hidden: Dots::new(),
        })
    }

    /// The dots of a context that a client sent.
    pub(crate) fn decode_context(
        &self,
        key_ref: &KeyRef<'_>,
        sealed: Option<&Bytes>,
    ) -> Result<Option<Dots>, GatewayError> {
        let Some(sealed) = sealed else {
            return Ok(None);
        };
        if sealed.is_empty() {
            return Ok(Some(Dots::new()));
        }
        let seen =
            key_ref.with_binding(self.node.cluster(), |binding| Seen(sealed.clone()).open(binding));
        Ok(Some(seen.map_err(EventualError::from)?))
    }

    /// The dot of a value that the reader of a context was shown, if the context records one.
    pub(crate) fn shown_dot_of_context(&self, sealed: &Bytes) -> Option<Dot> {
        let source = Seen(sealed.clone()).source(self.node.cluster().as_bytes());
        source?.shown
    }

    /// The number of siblings that a read reports. Elements of a set, amounts of a counter and expired
    /// values are not siblings.
    pub(crate) fn count_siblings(&self, keyspace: &KeyspaceView, state: &KeyState) -> usize {
        let policy = keyspace.options.conflict;
        let is_conflict_free = matches!(policy, ConflictPolicy::Counter | ConflictPolicy::Set);
        if is_conflict_free || state.live().len() <= 1 {
            return 0;
        }
        let reading = quorate_types::causal::evaluate(policy, state, self.node.expiry_clock());
        reading.map_or(0, |reading| reading.siblings().saturating_sub(1))
    }

    /// The resulting value of a typed key at `now`, as far as its coordinator knows.
    pub(crate) fn resulting_typed_value(
        &self,
        keyspace: &KeyspaceView,
        state: &KeyState,
        now: ExpiryClock,
    ) -> Result<Option<v1::TypedValue>, GatewayError> {
        let policy = keyspace.options.conflict;
        let reading = quorate_types::causal::evaluate(policy, state, now);
        let typed = typed::value(&reading.map_err(EventualError::from)?);
        // The write has succeeded, and a key that exceeds a message must not make it look failed.
        Ok(typed.filter(|typed| typed.encoded_len() <= RESPONSE_MAX_BYTES))
    }
}
