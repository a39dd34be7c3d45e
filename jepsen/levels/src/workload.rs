//! The state that all workers of a run share, and the creation of its keyspaces.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_client::{Client, ClientError, IndexOptions};
use quorate_jepsen::levels::{Call, Replaces, Write};
use quorate_types::{KeyspaceOptions, Reason};
use tokio::time::Instant;

use crate::keys::{CONSTANT_KEYS, DIRECTORIES, INDEX, Keyspace};

/// How long the keyspaces retain old versions. It is short, so that ranges are idle for longer.
pub const HISTORY: Duration = Duration::from_secs(5);
/// The keys are replaced after this many unique numbers, which keeps their histories short.
const NUMBERS_PER_GENERATION: i64 = 100;

/// One run of the workload.
pub struct Workload {
    pub(crate) optional: Vec<Keyspace>,
    started: Instant,
    pub(crate) state: Mutex<State>,
}

#[derive(Default)]
pub(crate) struct State {
    clock_ns: u64,
    numbers: i64,
    pub(crate) increments: i64,
    /// The keys that still need a final read.
    pub(crate) written: BTreeSet<(Keyspace, String)>,
    /// The keys of [`crate::Worker::separate_attempts`] that have not been revisited.
    pub(crate) separated: Vec<(Keyspace, String)>,
    /// The latest committed revisions of [`Keyspace::Values`], with the start of their calls.
    pub(crate) revisions: VecDeque<(Instant, u64)>,
    /// The writes of [`Workload::prepare`], until a worker records them.
    pub(crate) unrecorded: Vec<Call>,
}

impl Workload {
    /// Creates a run on [`Keyspace::Values`] and the `optional` keyspaces, of which there must be at least one.
    pub fn new(optional: &[Keyspace]) -> Self {
        Self { optional: optional.to_vec(), started: Instant::now(), state: Mutex::default() }
    }

    /// Creates the missing keyspaces, the index and the constant keys.
    ///
    /// # Errors
    ///
    /// A request failed.
    pub async fn prepare(&self, client: &Client) -> Result<(), ClientError> {
        let (admin, values) = (client.admin(), Keyspace::Values);
        for keyspace in [&self.optional[..], &[values]].concat() {
            let options = KeyspaceOptions {
                mode: keyspace.mode(),
                conflict: keyspace.conflict(),
                history: HISTORY,
                ..KeyspaceOptions::default()
            };
            if let Err(error) = admin.create_keyspace(keyspace.name(), &options).await
                && error.reason() != Some(Reason::KeyspaceExists)
            {
                return Err(error);
            }
        }
        let index = admin.create_index(values.name(), INDEX, IndexOptions::on("value")).await?;
        admin.await_index(values.name(), &index, |_| {}).await?;
        let client = client.keyspace(values.name())?;
        for key in CONSTANT_KEYS {
            let (start_ns, mut session) = (self.now_ns(), client.session());
            session.put(key, "0").await?;
            client.await_converged(session.token().clone(), None).await?;
            let call = Call {
                operation: "put".to_owned(),
                ladder: "linearizable".to_owned(),
                writes: vec![Write {
                    key: values.qualify(key),
                    value: Some(0),
                    replaces: Replaces::All,
                }],
                start_ns,
                end_ns: self.now_ns(),
                awaited: true,
                ..Call::default()
            };
            self.state.lock().unrecorded.push(call);
        }
        Ok(())
    }

    /// The time since the run began. It increases with each call, even while simulated time stands still.
    pub(crate) fn now_ns(&self) -> u64 {
        let mut state = self.state.lock();
        state.clock_ns = (state.clock_ns + 1).max(self.started.elapsed().as_nanos() as u64);
        state.clock_ns
    }

    /// A positive number that is unique within the run.
    pub(crate) fn unique(&self) -> i64 {
        let mut state = self.state.lock();
        state.numbers += 1;
        state.numbers
    }

    /// The keys that workers currently contend for.
    pub(crate) fn keys(&self) -> [String; 3] {
        let generation = self.state.lock().numbers / NUMBERS_PER_GENERATION;
        DIRECTORIES.map(|directory| format!("{directory}/{generation}"))
    }
}
