//! The Rust client of Quorate, a key-value store in which every request picks its own
//! consistency.
//!
//! ```no_run
//! use quorate_client::{Client, ClientOptions, ReadOptions};
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let client = Client::connect(ClientOptions {
//!     endpoints: vec!["127.0.0.1:7450".into(), "127.0.0.1:7452".into()],
//!     ..ClientOptions::default()
//! })?;
//!
//! // At the keyspace's default level, linearizable unless configured otherwise.
//! let written = client.put("greeting", "hello").await?;
//! let got = client.get("greeting").await?;
//! assert_eq!(got.entry.map(|entry| entry.revision), Some(written.revision));
//!
//! // Any replica will do, as long as it is at most five seconds behind.
//! let options = ReadOptions {
//!     ladder: Some("bounded:5s".parse()?),
//!     ..ReadOptions::default()
//! };
//! let got = client.get_with("greeting", options).await?;
//! println!("served by node {}, {:?} old at most", got.receipt.node, got.receipt.staleness);
//! # Ok(())
//! # }
//! ```
//!
//! # TLS
//!
//! ```no_run
//! # use quorate_client::{Client, ClientOptions, TlsOptions};
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! // With ca.crt, client.alice.crt and client.alice.key, as `quorate cert` writes them.
//! let options = ClientOptions {
//!     endpoints: vec!["node-1.example:7450".into()],
//!     ..ClientOptions::default()
//! };
//! let client = Client::connect_with_tls(options, TlsOptions::new("/etc/quorate/certs"))?;
//! # Ok(())
//! # }
//! ```
//!
//! This crate enables the `ring` feature of rustls. If your program also enables its default provider, `aws-lc-rs`, rustls
//! can no longer choose one, and `ClientConfig::builder()` panics. Call
//! `rustls::crypto::aws_lc_rs::default_provider().install_default()` at the start of `main`. This client is not affected.
//!
//! If access control is on, a program can authenticate with an access token
//! (`quorate token create`) instead of its certificate:
//!
//! ```no_run
//! # async fn example(client: quorate_client::Client) -> Result<(), Box<dyn std::error::Error>> {
//! let client = client.with_access_token(&std::env::var("QUORATE_ACCESS_TOKEN")?)?;
//! # Ok(())
//! # }
//! ```
//!
//! # Retries
//!
//! The client retries a request at the next endpoint, with exponential backoff, until it succeeds,
//! fails permanently or times out. After a timeout or `OVERLOADED`, a retry may also wait for the
//! [retry budget](limits::RETRY_BUDGET_TOKENS).
//!
//! Reads have no effect, and a write carries the same request ID on
//! all attempts, so that a range applies it only once. Retries are therefore safe. An error reports
//! the combined effect of all attempts:
//!
//! ```no_run
//! use quorate_client::{Client, OutcomeState};
//! use quorate_types::Effect;
//!
//! # async fn example(client: Client) -> Result<(), quorate_client::ClientError> {
//! match client.put("k", "v").await {
//!     Ok(written) => println!("written at revision {}", written.revision),
//!     Err(error) if error.effect() == Effect::None => println!("not written: {error}"),
//!     Err(error) => match error.handle() {
//!         // The response was lost. Ask the range for the outcome.
//!         Some(handle) => match client.outcome(handle).await?.state {
//!             OutcomeState::Applied { revision, .. } => println!("written at {revision}"),
//!             OutcomeState::NotApplied => println!("not written, and it never will be"),
//!             OutcomeState::TooOld => println!("the outcome is no longer known"),
//!         },
//!         None => return Err(error),
//!     },
//! }
//! # Ok(())
//! # }
//! ```
//!
//! At eventual levels only one node knows a request ID, and a retry may reach another node. Puts
//! and deletes are retried anyway and may be applied twice, which yields an extra sibling, the same
//! value again, or a delete without effect. An increment is not retried once it may have arrived:
//! it fails with an unknown effect and without a handle.
//!
//! If an attempt gets no response for an eighth of the remaining timeout (250 ms at most), the client
//! sends the endpoint a health check. If another endpoint answers one first, the request moves on.
//!
//! After a failure that may be specific to a node, the client opens a new connection, starting at the next
//! address of the endpoint's name. One name or load balancer can therefore stand for the whole cluster. The
//! old connection stays in use until the new one responds, and the last addresses while the name server fails.
//!
//! If a response comes from a later rung of a ladder, the client searches in the background for a node that
//! serves the first rung, and uses that node until the original one recovers. Local levels stay in their region.
//!
//! # Siblings, counters, sets, maps
//!
//! ```no_run
//! use quorate_client::{Client, TypedValue, WriteOptions};
//!
//! # async fn example(client: Client) -> Result<(), quorate_client::ClientError> {
//! // In a keyspace with `--conflict siblings`, the default: concurrent values are all kept
//! // until a write that has seen them replaces them.
//! client
//!     .read_modify_write("title", WriteOptions::default(), |siblings| {
//!         siblings.iter().map(|one| one.value.clone()).max().unwrap_or_default()
//!     })
//!     .await?;
//!
//! // In a keyspace with `--conflict counter`.
//! let visits = client.keyspace("visits")?;
//! let updated = visits.increment("front page", 1, WriteOptions::default()).await?;
//! assert!(matches!(updated.typed, Some(TypedValue::Counter(_))));
//! # Ok(())
//! # }
//! ```
//!
//! # Conditions
//!
//! ```no_run
//! use quorate_client::{CasOutcome, Client, Expect, Operation, Txn, WriteOptions};
//!
//! # async fn example(client: Client) -> Result<(), quorate_client::ClientError> {
//! let options = WriteOptions::default();
//! match client.compare_and_set("leader", Expect::Absent, "me", options).await? {
//!     CasOutcome::Done(written) => println!("elected at {}", written.revision),
//!     CasOutcome::Refused { current, .. } => println!("the leader is {current:?}"),
//! }
//!
//! let txn = Txn::default()
//!     .compare("from", Expect::Value("10".into()))
//!     .then(Operation::put("from", "0"))
//!     .then(Operation::put("to", "10"))
//!     .otherwise(Operation::get("from"));
//! let outcome = client.txn(txn, WriteOptions::default()).await?;
//! println!("moved: {}", outcome.succeeded);
//! # Ok(())
//! # }
//! ```
//!
//! # Many keys
//!
//! ```no_run
//! use futures::TryStreamExt;
//! use quorate_client::{Client, ScanOptions};
//!
//! # async fn example(client: Client) -> Result<(), quorate_client::ClientError> {
//! // One snapshot, however many pages it takes.
//! let mut entries = Box::pin(client.scan_all(ScanOptions::prefix("users/")));
//! while let Some(entry) = entries.try_next().await? {
//!     println!("{:?} = {:?}", entry.key, entry.value);
//! }
//!
//! // Many requests in flight on one stream. A pipeline has all operations of a client.
//! let pipeline = client.pipeline();
//! let puts = (0..1000).map(|n| pipeline.put(format!("n/{n}"), n.to_string()));
//! futures::future::try_join_all(puts).await?;
//! # Ok(())
//! # }
//! ```
//!
//! # Leases, locks
//!
//! ```no_run
//! use std::time::Duration;
//! use quorate_client::{Client, Fenced, WriteOptions};
//!
//! # async fn example(client: Client) -> Result<(), quorate_client::ClientError> {
//! // The key is deleted once its lease has not been renewed for ten seconds.
//! let lease = client.grant_lease(Duration::from_secs(10), None).await?;
//! let options = WriteOptions { lease: Some(lease.id), ..WriteOptions::default() };
//! client.put_with("workers/7", "here", options).await?;
//! let mut keeper = client.keep_lease(&lease);
//!
//! // A lock is a key with a lease; its revision is the fencing token.
//! let (ttl, wait) = (Duration::from_secs(10), Duration::from_secs(60));
//! if let Some(lock) = client.lock("job", "me", ttl, wait).await? {
//!     match client.put_fenced(&lock.fence, "job/state", "done", WriteOptions::default()).await? {
//!         Fenced::Done { revision, .. } => println!("written at {revision}"),
//!         Fenced::MovedOn { .. } => println!("another client holds the lock"),
//!     }
//!     lock.unlock().await?;
//! }
//! println!("{}", keeper.lost().await);
//! # Ok(())
//! # }
//! ```
//!
//! # Sessions
//!
//! ```no_run
//! # async fn example(client: quorate_client::Client) -> Result<(), quorate_client::ClientError> {
//! let mut session = client.session();
//! session.put("k", "mine").await?;
//! // Served by any replica that has caught up with this session, so it sees its own writes.
//! let got = session.get("k").await?;
//! # Ok(())
//! # }
//! ```
//!
//! # Watches
//!
//! ```no_run
//! # use quorate_client::WatchOptions;
//! # async fn example(client: quorate_client::Client) -> Result<(), quorate_client::ClientError> {
//! // Delivers each event once and in order, even if a connection, gateway or leader fails.
//! let mut watch = client.watch(WatchOptions::prefix("config/")).await?;
//! loop {
//!     let event = watch.next().await?;
//!     println!("{:?} {:?} = {:?}", event.kind, event.entry.key, event.entry.value);
//! }
//! # }
//! ```
//!
//! # Configuration, flags, and reading during outages
//!
//! ```no_run
//! use quorate_client::Client;
//! use quorate_client::cached::CachedOptions;
//! use quorate_client::flags::{EvaluationContext, FlagsOptions};
//!
//! # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
//! // Many keys change in one step, which can be rolled back.
//! let config = client.config("app")?;
//! let bundle = [("db/host".into(), "h".into()), ("db/port".into(), "5432".into())];
//! let plan = config.plan(bundle.into(), false).await?;
//! let made = config.apply(&plan, "me", "why").await?;
//! println!("step {} at revision {}", made.step.number, made.revision);
//!
//! // From servers, or else from a copy that is at most ten minutes old; the receipt says so.
//! let options = CachedOptions { prefix: "app/".into(), folder: Some("cache".into()) };
//! let copy = client.cached(options).await?;
//! let state = copy.read(&"linearizable@200ms > cached:10m".parse()?).await?;
//! println!("{} keys, from a copy: {:?}", state.entries.len(), state.receipt.cached_age);
//!
//! // Evaluated locally, without a round trip.
//! let flags = client.flags(FlagsOptions::default()).await?;
//! println!("{}", flags.boolean("new-checkout", false, &EvaluationContext::of("user-7")));
//! # Ok(())
//! # }
//! ```
//!
//! This crate contains no server code. Consistency levels are defined in `quorate-types`.

mod access;
mod admin;
mod alter;
#[doc(hidden)]
pub mod atomic_file;
mod attempts;
mod auth_channel;
mod backup;
mod batch_retry;
mod bearer;
pub mod cached;
mod client;
pub mod config;
#[doc(hidden)]
pub mod connection;
mod connections;
mod copy;
mod detours;
mod endpoints;
mod environment;
mod error;
mod error_priority;
mod failure;
pub mod flags;
mod indexes;
mod key_bounds;
mod leader_cache;
mod leases;
mod level;
pub mod limits;
mod links;
mod liveness;
mod lock_waiter;
mod locks;
mod merge_read;
mod merges;
#[doc(hidden)]
pub mod observer;
mod operation;
mod options;
mod pipeline;
#[doc(hidden)]
pub mod private_files;
mod probe_rounds;
mod queries;
mod reads;
mod request;
mod request_ids;
mod response;
mod retry;
mod retry_budget;
mod route_refresh;
mod routing;
mod scans;
pub mod secrets;
mod session;
mod siblings;
mod stalled;
mod stream;
mod ttl;
mod typed;
mod unary;
mod updates;
#[doc(hidden)]
pub mod value_json;
mod watch;
mod window;
mod writes;

pub use admin::{Admin, KeyspaceChange, Upkeep};
pub use alter::MaintenanceChange;
pub use auth_channel::InProcess;
pub use client::Client;
pub use copy::{COPY_KEYS_MAX, COPY_MAX_BYTES, Copied, CopyError, CopyOptions};
pub use environment::{Simulation, simulate_in_thread};
pub use error::{ClientError, Fate, FieldViolation, LostError, ServerError};
pub use indexes::IndexOptions;
pub use leases::{Granted, LeaseKeeper, LeaseListed, LeaseLost, LeaseShown, Revoked};
pub use level::level_from_wire;
pub use locks::{Fence, Fenced, HeldLock};
pub use merge_read::MergeRead;
pub use operation::{Compare, Expect, Operation, Txn};
pub use options::{ClientOptions, ReadOptions, ScanOptions, TlsOptions, WriteOptions};
pub use pipeline::Pipeline;
pub use probe_rounds::PROBE_HEADER;
pub use queries::{AggregateOptions, AggregatePage, Group, QueryOptions, QueryPage};
pub use request::{Request, Response};
pub use response::{
    AuthoredHistory, BatchDone, CasOutcome, Deleted, Entry, Got, History, HistoryEntry, Micros,
    OperationDone, Outcome, OutcomeState, Receipt, Role, ScanPage, TxnOutcome, Updated, Written,
};
pub use scans::Listing;
pub use session::{SESSION_BEGIN, Session};
pub use tonic::Code;
pub use ttl::Touched;
pub use typed::{Change, FieldValue, TypedValue};
pub use watch::{
    PROGRESS_INTERVAL_DEFAULT, Watch, WatchBatch, WatchEvent, WatchKind, WatchOptions,
    WatchPosition, WatchState,
};
pub use writes::PrefixDelete;
