//! Sends requests to a recovered cluster at the moments when a node's knowledge is briefly wrong: when it resumes after a
//! pause, and when a keyspace has just been created. Nothing has failed, so all must be served. The table of causes
//! would excuse their errors.

use std::time::Duration;

use futures::future::join_all;
use quorate_proto::v1::{self, Copies, pipeline_request::Request};
use quorate_storage::disk::sim::SeededRng;
use tokio::time::sleep;

use crate::plan::one_of;
use crate::request::{Level, PROBE_KEY, get_request, put_request};
use crate::situations::Situation;
use crate::world::{DEFAULT_KEYSPACE, World};

const TIMEOUT: Duration = Duration::from_secs(10);
/// Time for the nodes to hear each other after the last fault.
const SETTLE_TIME: Duration = Duration::from_secs(2);
/// A resumed node gets requests in each of its first milliseconds.
const RESUMED_MS: u64 = 6;
const NEW_KEYSPACE: &str = "new";
const QUORUM: Level = Level::Eventual { copies: Copies::Quorum, strict: false };
const ALL: Level = Level::Eventual { copies: Copies::All, strict: false };

impl World {
    /// Runs both checks, and reports the first request that is not served.
    pub(crate) async fn send_sudden_requests(&self) {
        let mut rng = SeededRng::new(self.plan.execution_seed ^ 0x50dd);
        sleep(self.scaled(SETTLE_TIME)).await;
        self.reach(Situation::SuddenRequestsSent);
        for result in [self.use_new_keyspace(&mut rng).await, self.use_resumed_node(&mut rng).await]
        {
            if let Err(problem) = result {
                self.report_delay(format!("liveness: {problem}"));
            }
        }
    }

    async fn use_new_keyspace(&self, rng: &mut SeededRng) -> Result<(), String> {
        let (mode, level) = one_of(
            rng,
            &[
                ("strong", Level::Linearizable),
                ("mixed", QUORUM),
                ("mixed", ALL),
                ("eventual", ALL),
            ],
        );
        let replication = self.plan.lowest_replication(NEW_KEYSPACE) as u32;
        let options =
            Some(v1::KeyspaceOptions { mode: mode.to_owned(), replication, ..Default::default() });
        let name = NEW_KEYSPACE.to_owned();
        self.request_keyspace(v1::CreateKeyspaceRequest { name, options, ..Default::default() })
            .await?;
        let requests = self.all().map(|at| self.write_and_read(at, NEW_KEYSPACE, level));
        let result: Result<(), String> = join_all(requests).await.into_iter().collect();
        result.map_err(|problem| format!("in a new keyspace, {problem}"))
    }

    /// The node's tasks keep running, but its failure detector sees the pause as that of a stopped process.
    async fn use_resumed_node(&self, rng: &mut SeededRng) -> Result<(), String> {
        let at = rng.below(self.plan.initial_members() as u64) as usize;
        let pause = Duration::from_millis(700 + rng.below(1_800));
        self.trace.line(|| format!("node {} is stopped for {pause:?}", at + 1));
        self.pause(at, pause);
        self.clock(at).set_stopped(true);
        sleep(pause).await;
        self.clock(at).set_stopped(false);
        let requests = (0..RESUMED_MS).map(|millis| async move {
            sleep(Duration::from_millis(millis)).await;
            self.write_and_read(at, DEFAULT_KEYSPACE, QUORUM).await
        });
        let result: Result<(), String> = join_all(requests).await.into_iter().collect();
        result.map_err(|problem| format!("after a pause of {pause:?}, {problem}"))
    }

    /// Sends a put and a get at once, if the node runs.
    async fn write_and_read(&self, at: usize, keyspace: &str, level: Level) -> Result<(), String> {
        let requests = [
            Request::Put(put_request(keyspace, PROBE_KEY, 0, level)),
            Request::Get(get_request(keyspace, PROBE_KEY, level)),
        ];
        let requests = requests.into_iter().filter(|_| self.process(at).is_some());
        let results = join_all(requests.map(|it| self.serve(at, self.scaled(TIMEOUT), it))).await;
        match results.into_iter().find_map(Result::err) {
            Some(failure) => Err(format!("node {} refused {level}: {}", at + 1, failure.message)),
            None => Ok(()),
        }
    }
}
