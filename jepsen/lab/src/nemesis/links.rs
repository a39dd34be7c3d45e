//! Degraded links between nodes: delay, limited bandwidth, packet loss and connection resets.

use std::time::Duration;

use super::runner::{FAULT_DURATION, NemesisRunner};
use crate::error::LabError;
use crate::hosts::{Link, LinkFault, LinkFaults};

/// The maximum fixed delay. Jitter can add as much again.
const DELAY_MAX_MILLISECONDS: usize = 250;
const DELAY_MIN_MILLISECONDS: usize = 20;
/// The range of the bandwidth limit, in bytes per second.
const BANDWIDTH_MIN_BYTES: usize = 2 << 10;
const BANDWIDTH_MAX_BYTES: usize = 16 << 10;
/// The range of the packet loss, in percent.
const LOSS_MIN_PERCENT: usize = 5;
const LOSS_MAX_PERCENT: usize = 40;
/// The number of resets per fault, and the time between them.
const RESETS: usize = 4;
const BETWEEN_RESETS: (Duration, Duration) =
    (Duration::from_millis(50), Duration::from_millis(700));
/// The duration of a reset. Connections opened during it are reset too.
const RESET: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(200));

impl NemesisRunner {
    fn between(&mut self, min: usize, max: usize) -> usize {
        min + self.random.below(max - min + 1)
    }

    pub(super) async fn delay_links(&mut self) -> Result<(), LabError> {
        let ms = self.between(DELAY_MIN_MILLISECONDS, DELAY_MAX_MILLISECONDS);
        let fault = LinkFault {
            delay: Duration::from_millis(ms as u64),
            jitter: Duration::from_millis(self.random.below(ms) as u64),
            ..LinkFault::default()
        };
        self.degrade_links(fault, &format!("{ms} ms delay")).await
    }

    pub(super) async fn throttle_links(&mut self) -> Result<(), LabError> {
        let bytes = self.between(BANDWIDTH_MIN_BYTES, BANDWIDTH_MAX_BYTES);
        let fault = LinkFault { bytes_per_second: Some(bytes as u64), ..LinkFault::default() };
        self.degrade_links(fault, &format!("{bytes} bytes/s")).await
    }

    pub(super) async fn lossy_links(&mut self) -> Result<(), LabError> {
        let percent = self.between(LOSS_MIN_PERCENT, LOSS_MAX_PERCENT);
        let fault = LinkFault {
            loss_percent: u8::try_from(percent).expect("it is a percentage"),
            ..LinkFault::default()
        };
        self.degrade_links(fault, &format!("{percent} % loss")).await
    }

    /// Picks the links to degrade: all links, all links of one node, or the links to one node.
    fn pick_links(&mut self) -> (Vec<Link>, String) {
        let ids = self.ids();
        let node = *self.random.pick(&ids);
        let towards = ids.iter().flat_map(|from| ids.iter().map(move |to| (*from, *to)));
        let links = towards.filter(|(from, to)| from != to);
        let links = links.map(|(from, to)| Link { from, to });
        match self.random.below(3) {
            0 => (links.collect(), "all links".to_owned()),
            1 => {
                let of_node = links.filter(|link| link.from == node || link.to == node);
                (of_node.collect(), format!("links of node {node}"))
            }
            _ => {
                let towards = links.filter(|link| link.to == node);
                (towards.collect(), format!("links to node {node}"))
            }
        }
    }

    async fn degrade_links(&mut self, fault: LinkFault, effect: &str) -> Result<(), LabError> {
        let (links, scope) = self.pick_links();
        let description = format!("{scope}: {effect}");
        let cluster = self.context.cluster.clone();
        let before = cluster.hosts().strained().await?;
        let begin = self.begin(&description);
        cluster.degrade_links(self.number, faults_for(&links, fault)).await?;
        self.hold(FAULT_DURATION).await;
        let count = cluster.hosts().strained().await?.saturating_sub(before);
        cluster.degrade_links(self.number, LinkFaults::new()).await?;
        let proof = (count > 0).then(|| format!("{count} packets or chunks were affected"));
        self.end(begin, description, proof);
        Ok(())
    }

    pub(super) async fn reset_links(&mut self) -> Result<(), LabError> {
        let (links, scope) = self.pick_links();
        let fault = LinkFault { resets: true, ..LinkFault::default() };
        let cluster = self.context.cluster.clone();
        let before = cluster.hosts().strained().await?;
        let begin = self.begin(&scope);
        for _ in 0..RESETS {
            cluster.degrade_links(self.number, faults_for(&links, fault)).await?;
            let is_running = self.sleep_unless_stopped(RESET).await;
            cluster.degrade_links(self.number, LinkFaults::new()).await?;
            if !is_running || !self.sleep_unless_stopped(BETWEEN_RESETS).await {
                break;
            }
        }
        let count = cluster.hosts().strained().await?.saturating_sub(before);
        let proof = (count > 0).then(|| format!("{count} resets"));
        self.end(begin, scope, proof);
        Ok(())
    }
}

fn faults_for(links: &[Link], fault: LinkFault) -> LinkFaults {
    links.iter().map(|link| (*link, fault)).collect()
}
