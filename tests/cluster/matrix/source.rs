//! The cluster that the matrix reads and copies: one keyspace for each mode and policy, with a key in each state.

use std::fmt;
use std::net::SocketAddr;

use quorate_client::Client;
use quorate_types::{ConflictPolicy, Mode};

use super::seen::Seen;
use super::states::{SECRET_PREFIX, State};
use crate::harness::Cluster;

/// Keyspaces with a log are split here, after all keys, so that a transaction can span ranges.
pub const SPLIT_KEY: &str = "z";

/// A key in one state.
#[derive(Clone)]
pub struct Key {
    pub state: State,
    pub mode: Mode,
    pub keyspace: String,
    pub name: String,
    /// What a get has returned.
    pub got: Seen,
    /// A key that had the same state, and was deleted once all keys were stored. `None` in such a key.
    deleted_twin: Option<Box<Key>>,
}

impl Key {
    pub fn twin(&self) -> &Key {
        self.deleted_twin.as_ref().expect("a twin has no twin")
    }

    pub fn revision(&self) -> u64 {
        self.got.revision.expect("a get has a revision")
    }

    /// Stores the key, and checks and records what a get returns.
    pub async fn store(&mut self, client: &Client) {
        let client = client.keyspace(&self.keyspace).unwrap();
        self.state.store(&client, &self.name).await;
        let got = client.get(self.name.clone()).await.unwrap();
        self.got = Seen::of_got(&got).unwrap();
        assert!(self.got.values == self.state.values(), "{self}: {got:?}");
        assert_eq!(self.got.expires_at != Some(0), self.state.expires(), "{self}");
        let has_conflict = matches!(self.state, State::Siblings | State::HiddenLoser);
        assert_eq!(got.receipt.siblings, u32::from(has_conflict), "{self}");
    }
}

impl fmt::Display for Key {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} in {}", self.name, self.keyspace)
    }
}

/// A keyspace of the matrix.
#[derive(Clone, PartialEq)]
pub struct Keyspace {
    pub name: String,
    pub mode: Mode,
    policy: ConflictPolicy,
}

impl Keyspace {
    fn new(mode: Mode, policy: ConflictPolicy) -> Keyspace {
        Keyspace { name: format!("{mode}-{policy}"), mode, policy }
    }

    /// The keyspaces that have one of these modes.
    pub fn all(modes: &[Mode]) -> Vec<Keyspace> {
        let mut all = Vec::new();
        for (mode, state) in cases(modes) {
            let keyspace = Keyspace::new(mode, state.policy());
            if !all.contains(&keyspace) {
                all.push(keyspace);
            }
        }
        all
    }

    /// Creates it empty, and without its secret mark.
    pub async fn create(&self, cluster: &Cluster, replication: u64) {
        let Keyspace { name, mode, policy } = self;
        let history = if *mode == Mode::Eventual { "" } else { "--history 1h" };
        let options =
            format!("--mode {mode} --conflict {policy} --replication {replication} {history}");
        cluster.expect(0, &format!("keyspace create {name} {options}")).await;
    }
}

fn cases(modes: &[Mode]) -> impl Iterator<Item = (Mode, State)> {
    let all = modes.iter().flat_map(|mode| State::ALL.iter().map(|state| (*mode, *state)));
    all.filter(|(mode, state)| state.exists_in(*mode))
}

/// A cluster with a key in every state and mode.
pub struct Source {
    pub cluster: Cluster,
    /// For the default keyspace. Its clones share their connections.
    pub client: Client,
    /// The HTTP address of node 1.
    pub http: SocketAddr,
    pub keys: Vec<Key>,
}

impl Source {
    pub const MODES: &[Mode] = &[Mode::Strong, Mode::Mixed, Mode::Eventual];

    /// Starts one node. [`Source::backups`] gets a backup from before the keys are stored.
    pub async fn start() -> Source {
        let mut source = Source::create(1, 1, Source::MODES).await;
        for keyspace in Keyspace::all(&[Mode::Strong, Mode::Mixed]) {
            source.client.admin().split_range(&keyspace.name, SPLIT_KEY).await.unwrap();
        }
        source.cluster.expect(0, &format!("backup create {}", source.backups())).await;
        source.store_keys(Source::MODES).await;
        source
    }

    /// Starts a cluster with the empty keyspaces of these modes.
    pub async fn create(nodes: u64, replication: u64, modes: &[Mode]) -> Source {
        let mut cluster = start_cluster(nodes).await;
        let (client, http) = (cluster.client(), cluster.node(1).http);
        for keyspace in Keyspace::all(modes) {
            keyspace.create(&cluster, replication).await;
            if State::Secret.exists_in(keyspace.mode) && keyspace.policy == State::Secret.policy() {
                let mark = format!("config secret mark {SECRET_PREFIX}");
                cluster.keyspace(&keyspace.name).expect(0, &mark).await;
            }
        }
        Source { cluster, client, http, keys: Vec::new() }
    }

    /// Stores the keys of these modes and their twins, and then deletes the twins.
    pub async fn store_keys(&mut self, modes: &[Mode]) {
        for (mode, state) in cases(modes) {
            let named = |ending: &str| Key {
                state,
                mode,
                keyspace: Keyspace::new(mode, state.policy()).name,
                name: format!("{}{state:?}/{ending}", state.prefix()),
                got: Seen::default(),
                deleted_twin: None,
            };
            let (mut key, mut twin) = (named("live"), named("deleted"));
            key.store(&self.client).await;
            twin.store(&self.client).await;
            self.keys.push(Key { deleted_twin: Some(Box::new(twin)), ..key });
        }
        for key in &self.keys {
            self.client(key).delete(key.twin().name.clone()).await.unwrap();
        }
    }

    pub fn client(&self, key: &Key) -> Client {
        self.client.keyspace(&key.keyspace).unwrap()
    }

    /// The path of a file or directory for this test.
    pub fn path(&self, name: &str) -> String {
        self.cluster.dir().join(name).display().to_string()
    }

    pub fn backups(&self) -> String {
        self.path("backups")
    }
}

/// Starts an empty cluster of one node that can decrypt a source's secrets.
pub async fn start_target() -> Cluster {
    let cluster = start_cluster(1).await;
    cluster.client().delete("ready").await.unwrap();
    cluster
}

async fn start_cluster(nodes: u64) -> Cluster {
    let cluster = Cluster::empty();
    let keys = cluster.dir().join("secret-keys");
    std::fs::write(&keys, "0123456789abcdefghijklmnopqrstuvwxyz").unwrap();
    cluster.bootstrap(nodes, |_| vec![format!("--secret-keys={}", keys.display())]).await
}
