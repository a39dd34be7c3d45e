//! The states of a key: how each is stored, and what a get must return for it.

use std::time::Duration;

use bytes::Bytes;
use quorate_client::value_json::typed_text;
use quorate_client::{Change, Client, TypedValue, WriteOptions};
use quorate_types::{ConflictPolicy, LeaseId, Mode};

/// The lease of [`State::Leased`], in every keyspace that has leases.
pub const LEASE: LeaseId = LeaseId(0xc7);
/// The TTL of the lease and of the keys that expire.
pub const TTL: Duration = Duration::from_secs(3600);
/// The prefix that is marked secret.
pub const SECRET_PREFIX: &str = "secret/";
/// The prefix of all other keys.
pub const OPEN_PREFIX: &str = "open/";
/// Above the 64 KiB that the console shows.
const LARGE_BYTES: usize = 270_000;

cases! {
    /// What a key can be.
    enum State {
        Plain,
        Binary,
        Empty,
        Large,
        Siblings,
        /// Last-write-wins hides a concurrent value.
        HiddenLoser,
        Counter,
        Set,
        Map,
        Expiring,
        ExpiringSet,
        Touched,
        Leased,
        Secret,
    }
}

impl State {
    pub fn policy(self) -> ConflictPolicy {
        match self {
            Self::HiddenLoser => ConflictPolicy::LastWriteWins,
            Self::Counter => ConflictPolicy::Counter,
            Self::Set | Self::ExpiringSet => ConflictPolicy::Set,
            Self::Map => ConflictPolicy::Map,
            Self::Plain
            | Self::Binary
            | Self::Empty
            | Self::Large
            | Self::Siblings
            | Self::Expiring
            | Self::Touched
            | Self::Leased
            | Self::Secret => ConflictPolicy::Siblings,
        }
    }

    /// Whether a keyspace of this mode can have such a key.
    pub fn exists_in(self, mode: Mode) -> bool {
        match self {
            Self::Plain | Self::Binary | Self::Empty | Self::Large | Self::Expiring => true,
            Self::Touched | Self::Leased | Self::Secret => mode != Mode::Eventual,
            Self::Siblings
            | Self::HiddenLoser
            | Self::Counter
            | Self::Set
            | Self::Map
            | Self::ExpiringSet => mode != Mode::Strong,
        }
    }

    pub fn prefix(self) -> &'static str {
        if self == Self::Secret { SECRET_PREFIX } else { OPEN_PREFIX }
    }

    pub fn expires(self) -> bool {
        matches!(self, Self::Expiring | Self::ExpiringSet | Self::Touched)
    }

    /// What a get returns, the newest value first, and each as by `Entry::flat_value`. No value has a tab or a
    /// line break, which separate the columns and rows of text output.
    pub fn values(self) -> Vec<Bytes> {
        let only: Bytes = match self {
            Self::Siblings => return vec!["rice".into(), "tea".into()],
            Self::Plain | Self::Expiring | Self::Touched | Self::Leased => "grüße".into(),
            Self::Binary => Bytes::from_static(b"\x00\xff\x1b\x80"),
            Self::Empty => Bytes::new(),
            Self::Large => "0123456789".repeat(LARGE_BYTES / 10).into(),
            Self::HiddenLoser => "winner".into(),
            Self::Secret => "correct-horse".into(),
            Self::Counter => "42".into(),
            Self::Set | Self::ExpiringSet => r#"{"set":["a","b"]}"#.into(),
            Self::Map => r#"{"map":{"name":{"value":"Ada"},"visits":{"counter":3}}}"#.into(),
        };
        vec![only]
    }

    /// Stores a key in this state. A counter, set or map gets several parts, so that no part stands for it.
    pub async fn store(self, client: &Client, key: &str) {
        let (key, value) = (Bytes::from(key.to_owned()), self.values().remove(0));
        let plain = WriteOptions::default;
        let put = async |value: Bytes, options| {
            client.put_with(key.clone(), value, options).await.unwrap();
        };
        let concurrently = || WriteOptions { context: Some(Bytes::new()), ..plain() };
        let expiring = |ttl| WriteOptions { ttl: Some(ttl), ..plain() };
        let add = |element: &'static str| Change::Add(vec![element.into()]);
        let field = |name: &'static str, change| Change::Fields(vec![(name.into(), change)]);
        let update = async |first, second, options: WriteOptions| {
            client.update(key.clone(), first, options.clone()).await.unwrap();
            let updated = client.update(key.clone(), second, options).await.unwrap();
            assert_eq!(flat_typed(&updated.typed.unwrap()), value, "{self:?}");
        };
        match self {
            Self::Plain | Self::Binary | Self::Empty | Self::Large | Self::Secret => {
                put(value.clone(), plain()).await;
            }
            Self::Siblings | Self::HiddenLoser => {
                put("tea".into(), concurrently()).await;
                put(value.clone(), concurrently()).await;
            }
            Self::Counter => update(Change::Increment(40), Change::Increment(2), plain()).await,
            Self::Set => update(add("a"), add("b"), plain()).await,
            Self::ExpiringSet => update(add("a"), add("b"), expiring(TTL)).await,
            Self::Map => {
                let name = field("name", Change::Put("Ada".into()));
                update(name, field("visits", Change::Increment(3)), plain()).await;
            }
            Self::Expiring => put(value.clone(), expiring(TTL)).await,
            Self::Touched => {
                put(value.clone(), expiring(TTL / 2)).await;
                assert!(client.touch(key.clone(), TTL).await.unwrap().found);
            }
            Self::Leased => {
                if client.lease(LEASE, false).await.is_err() {
                    client.grant_lease(TTL, Some(LEASE)).await.unwrap();
                }
                put(value.clone(), WriteOptions { lease: Some(LEASE), ..plain() }).await;
            }
        }
    }
}

/// A counter, set or map in the form of [`State::values`].
pub fn flat_typed(typed: &TypedValue) -> Bytes {
    match typed {
        TypedValue::Counter(sum) => sum.to_string().into(),
        TypedValue::Set(_) | TypedValue::Map(_) => typed_text(typed).into(),
    }
}
