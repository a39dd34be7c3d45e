//! The feed step: a watch that resumes at saved positions, as `quorate feed` does after a restart.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_client::{ClientError, WatchOptions, WatchPosition};
use quorate_types::{Reason, Revision, Timestamp};
use tokio::time::{Instant, timeout_at};

use crate::run::{OrViolation, Run, TIMEOUT, Target, Verdict};

/// Every run is shorter than this.
const LONG_HISTORY_MS: u64 = 86_400_000;

pub struct Feed {
    positions: Vec<WatchPosition>,
    /// The committed writes that the feed has yet to deliver.
    expected: BTreeSet<(Revision, String)>,
    delivered: BTreeSet<(Revision, String)>,
    started: Timestamp,
    /// The shortest history that the keyspace has had since the feed started.
    history_min_ms: u64,
}

impl Run {
    pub fn expect_in_feed(&mut self, target: Target, key: &str, revision: Revision) {
        if let Some(feed) = self.feeds.get_mut(&target)
            && revision != Revision::ZERO
        {
            feed.expected.insert((revision, key.to_owned()));
        }
    }

    /// Tells the keyspace's feed how much history is kept now.
    pub fn note_history(&mut self, target: Target) {
        if let Some(feed) = self.feeds.get_mut(&target) {
            let history_ms = self.model[&target].option("history_ms").parse().unwrap();
            feed.history_min_ms = feed.history_min_ms.min(history_ms);
        }
    }

    /// Starts a feed, or runs it until it has delivered every committed write exactly once.
    pub async fn feed(&mut self, target: Target) -> Verdict {
        if self.model[&target].option("mode") == "eventual" {
            return Ok(());
        }
        let mut feed = self.feeds.remove(&target).unwrap_or_else(|| Feed {
            positions: Vec::new(),
            expected: BTreeSet::new(),
            delivered: BTreeSet::new(),
            started: self.now(),
            history_min_ms: LONG_HISTORY_MS,
        });
        self.record("feed", format!("{target}, {} writes behind", feed.expected.len()));
        match self.deliver(target, &mut feed).await {
            Err(error)
                if error.reason() == Some(Reason::RevisionCollected)
                    && self.now().0 - feed.started.0 > feed.history_min_ms * 500 =>
            {
                return Ok(());
            }
            result => result.or_violation(&format!("resume the feed of {target}"))??,
        }
        self.feeds.insert(target, feed);
        self.note_history(target);
        Ok(())
    }

    async fn deliver(&self, target: Target, feed: &mut Feed) -> Result<Verdict, ClientError> {
        let options = WatchOptions {
            positions: feed.positions.clone(),
            progress_interval: Some(Duration::from_secs(1)),
            ..WatchOptions::default()
        };
        let mut watch = self.client(target).watch_per_range(options).await?;
        let deadline = Instant::now() + TIMEOUT;
        while let Some(next) = feed.expected.first().cloned() {
            let Ok(batch) = timeout_at(deadline, watch.next_batch()).await else {
                return Ok(Err(format!("the feed of {target} does not deliver {next:?}")));
            };
            let batch = batch?;
            for event in batch.events {
                let key = String::from_utf8_lossy(&event.entry.key).into_owned();
                let event = (event.entry.revision, key);
                feed.expected.remove(&event);
                if let Some(event) = feed.delivered.replace(event) {
                    return Ok(Err(format!("the feed of {target} repeated {event:?}")));
                }
            }
            if let Some(missed) = feed.expected.first().filter(|it| it.0 <= batch.complete) {
                return Ok(Err(format!("the feed of {target} skipped {missed:?}")));
            }
        }
        feed.positions = watch.positions();
        Ok(Ok(()))
    }
}
