//! The step that cuts a link for longer than the history, while values are touched, expire and lose their leases.

use std::time::Duration;

use quorate_client::WriteOptions;
use tokio::time::sleep;

use crate::keyspaces::SHORT_HISTORY;
use crate::run::{OrViolation, Run, Target, Verdict};
use crate::writes::{LONG_TTL, SHORT_TTL};

/// The time that garbage collection may lag behind the history.
pub const COLLECTION_DELAY: Duration = Duration::from_secs(5);
/// As the writer of a key, keeps both clusters from writing it.
const NO_CLUSTER: usize = usize::MAX;

impl Run {
    /// Cuts the link of a keyspace, which is created if there is none.
    pub async fn outage(&mut self, target: Target) -> Verdict {
        if !self.links.contains_key(target.name) {
            self.link(target.peer()).await?;
        }
        if !self.links.contains_key(target.name) {
            return Ok(());
        }
        let sides = [target, target.peer()];
        for side in sides {
            self.shorten_history(side).await?;
        }
        self.write_some_keys(target).await?;
        self.compare(target).await?;
        self.set_partitioned(true);
        if self.model[&target].option("mode") == "mixed" {
            for key in self.mix.keys.clone() {
                if self.one_in(4) {
                    let deleter = self.pick(&sides);
                    self.delete_and_touch(deleter, key).await?;
                }
            }
        }
        for _ in 0..=self.below(2) {
            let side = self.pick(&sides);
            self.write_some_keys(side).await?;
            sleep(Duration::from_millis(self.below(2_000))).await;
        }
        sleep(SHORT_TTL + SHORT_HISTORY + COLLECTION_DELAY).await;
        if self.one_in(4) {
            let cluster = self.pick(&sides).cluster;
            self.crash(cluster).await?;
        }
        self.record("outage", target.to_string());
        self.compare(target).await
    }

    /// Deletes a key in one cluster, and touches it in the other. The delete must win.
    async fn delete_and_touch(&mut self, deleter: Target, key: &'static str) -> Verdict {
        if !self.model[&deleter].is_touchable(key, self.now()) {
            return Ok(());
        }
        self.links.get_mut(deleter.name).unwrap().writers.insert(key, NO_CLUSTER);
        let options = WriteOptions { fence: true, ..WriteOptions::default() };
        let deleted = self.client(deleter).delete_with(key, options.clone()).await;
        deleted.or_violation(&format!("delete {deleter} {key}"))?;
        let options = WriteOptions { ttl: Some(LONG_TTL), ..options };
        let touched = self.client(deleter.peer()).touch_with(key, options).await;
        touched.or_violation(&format!("touch {} {key}", deleter.peer()))?;
        self.record("conflict", format!("{deleter} deletes {key}, which its peer touches"));
        self.remove_key(deleter, key);
        Ok(())
    }
}
