//! Steps that create and end links between the clusters.

use std::collections::BTreeMap;

use quorate_proto::v1::{self, link::Kind};
use quorate_types::Reason;
use tokio::time::{Instant, sleep};

use crate::model::{Keyspace, options_of};
use crate::run::{OrViolation, POLL_INTERVAL, Run, TIMEOUT, Target, Verdict};

pub struct Link {
    /// The cluster that runs the link. For a strong keyspace, it has the copy.
    pub cluster: usize,
    /// The cluster that has written each key since the clusters were last known to match.
    pub writers: BTreeMap<&'static str, usize>,
}

impl Run {
    pub fn is_copy(&self, target: Target) -> bool {
        let link = self.links.get(target.name);
        link.is_some_and(|link| link.cluster == target.cluster) && self.model[&target].is_strong()
    }

    /// Whether a key can be written without a conflict with a write in the other cluster.
    pub fn claim_key(&mut self, target: Target, key: &'static str) -> bool {
        let link = self.links.get_mut(target.name);
        link.is_none_or(|link| *link.writers.entry(key).or_insert(target.cluster) == target.cluster)
    }

    /// Links `target`, which need not exist, to the keyspace in the other cluster.
    pub async fn link(&mut self, target: Target) -> Verdict {
        let Some(source) = self.model.get(&target.peer()).cloned() else {
            return Ok(());
        };
        let existing = self.model.get(&target).cloned();
        // The model does not merge different contents.
        let is_mergeable = !source.is_restricted()
            && existing
                .as_ref()
                .is_none_or(|it| it.contents == source.contents && !it.is_restricted());
        // Nor does it know which of the loser's leased values are left.
        let may_lose = |it: &Keyspace| !it.is_restricted() && !it.has_leases();
        let winner = if source.is_strong() {
            v1::LinkWinner::Unspecified
        } else if is_mergeable {
            v1::LinkWinner::Both
        } else if self.mix.has_lifetimes && existing.iter().chain([&source]).all(may_lose) {
            v1::LinkWinner::Remote
        } else {
            return Ok(());
        };
        self.set_partitioned(false);
        let request = v1::CreateLinkRequest {
            name: target.name.to_owned(),
            keyspace: target.name.to_owned(),
            endpoints: self.clusters[target.peer().cluster].wan_endpoints(),
            overwrite: source.is_strong() && existing.is_some(),
            winner: winner.into(),
            ..v1::CreateLinkRequest::default()
        };
        let admin = self.admin(target);
        let created = admin.create_link(request).await;
        if self.unless_refused(&format!("link {target}"), created)?.is_none() {
            return Ok(());
        }
        self.record(if source.is_strong() { "copy" } else { "link" }, target.to_string());
        if winner == v1::LinkWinner::Remote {
            self.record("overrule", target.to_string());
        }
        self.clusters[target.cluster].await_catalog().await?;
        let local = admin.keyspace(target.name).await.or_violation("describe the keyspace")?;
        let is_merged = existing.is_some() && !source.is_strong();
        let keyspace = self.model.entry(target).or_default();
        keyspace.options = options_of(&local.ok_or("the link created no keyspace")?);
        keyspace.contents = source.contents;
        keyspace.may_have_equal_siblings = source.may_have_equal_siblings || is_merged;
        self.keyspace_mut(target.peer()).may_have_equal_siblings |= is_merged;
        // Only the source can write a key before the link has copied it.
        let keys = crate::writes::KEYS.map(|key| (key, target.peer().cluster));
        let link = Link { cluster: target.cluster, writers: keys.into() };
        self.links.insert(target.name, link);
        self.feeds.remove(&target);
        self.disrupt();
        if is_merged {
            self.await_link(target).await?;
        }
        // With few keys, later writes would soon hide what the first comparison missed.
        if self.mix.is_narrow {
            self.compare(target).await?;
        }
        Ok(())
    }

    /// The progress of the link that `runner`'s cluster runs.
    pub async fn link_progress(&self, runner: Target) -> Verdict<v1::LinkProgress> {
        let links = self.admin(runner).list_links().await;
        let mut links = links.or_violation("list links")?.into_iter();
        let status = links.find(|it| it.link.as_ref().unwrap().name == runner.name);
        Ok(status.and_then(|it| it.progress).unwrap_or_default())
    }

    /// Waits until a link has finished its first comparison.
    async fn await_link(&mut self, target: Target) -> Verdict {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let progress = self.link_progress(target).await?;
            if progress.complete > 0 && !progress.is_comparing {
                return Ok(());
            }
            if Instant::now() > deadline {
                return Err(format!("the link of {target} does not catch up: {progress:?}"));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Lets a link catch up, and then drops it or promotes its copy.
    pub async fn unlink(&mut self, name: &'static str) -> Verdict {
        let cluster = self.links[name].cluster;
        self.compare(Target { cluster, name }).await?;
        self.end_link(name, false).await
    }

    /// Ends what is left of a link in both clusters. With `force`, a copy's source may be lost.
    pub async fn end_link(&mut self, name: &'static str, force: bool) -> Verdict {
        let cluster = self.links.remove(name).unwrap().cluster;
        let runner = Target { cluster, name };
        for target in [runner, runner.peer()] {
            self.clusters[target.cluster].await_catalog().await?;
            let admin = self.admin(target);
            let links = admin.list_links().await.or_violation("list links")?;
            let mut links = links.into_iter().filter_map(|status| status.link);
            if let Some(link) = links.find(|link| link.keyspace == name) {
                let promote = link.kind() == Kind::Copy;
                let request =
                    v1::DropLinkRequest { name: link.name, promote, force: force && promote };
                let deadline = Instant::now() + TIMEOUT;
                while let Err(error) = admin.drop_link(request.clone()).await {
                    // A copy with the right contents may not know yet that it is consistent.
                    if error.reason() != Some(Reason::FieldInvalid) || Instant::now() > deadline {
                        return Err(error).or_violation(&format!("end the link of {target}"));
                    }
                    sleep(POLL_INTERVAL).await;
                }
                self.record(if promote { "promote" } else { "unlink" }, target.to_string());
                if promote {
                    self.adopt_indexes(target).await?;
                }
            }
            if let Some(keyspace) = self.model.get_mut(&target) {
                keyspace.orphan_leases(target.cluster);
            }
        }
        self.disrupt();
        Ok(())
    }
}
