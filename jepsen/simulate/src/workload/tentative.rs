//! Tentative watches. A stream reports a write as tentative at most once, and never after its commit. It
//! resolves a write once: in a committed event, or as settled if the log never showed the value.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt;
use quorate_gateway::WatchService;
use quorate_proto::v1::watch_event::State;
use quorate_proto::v1::watch_server::Watch;
use quorate_proto::v1::{WatchRequest, WatchResponse};
use tokio::time::{Instant, sleep, timeout_at};

use super::Client;
use crate::situations::Situation;

/// How long a client reads one stream.
const WATCH_TIME: Duration = Duration::from_millis(1_500);
/// Maximum pause of a slow reader between two messages.
const PAUSE_MAX: Duration = Duration::from_millis(400);

/// The dots that one stream has reported.
#[derive(Default)]
struct Reported {
    tentative: BTreeSet<String>,
    resolved: BTreeSet<String>,
}

impl Reported {
    /// Records a message. Returns the first rule that it violates.
    fn record(&mut self, message: &WatchResponse) -> Result<(), String> {
        for event in &message.events {
            for dot in &event.dots {
                if event.state() != State::Tentative {
                    self.resolve(dot)?;
                } else if self.resolved.contains(dot) {
                    return Err(format!("{dot} is tentative after it was committed"));
                } else if !self.tentative.insert(dot.clone()) {
                    return Err(format!("{dot} is tentative twice"));
                }
            }
        }
        for dot in &message.settled {
            if !self.tentative.contains(dot) {
                return Err(format!("{dot} is settled, but was never tentative"));
            }
            self.resolve(dot)?;
        }
        Ok(())
    }

    fn resolve(&mut self, dot: &str) -> Result<(), String> {
        let is_new = self.resolved.insert(dot.to_owned());
        is_new.then_some(()).ok_or_else(|| format!("{dot} is resolved twice"))
    }
}

impl Client {
    /// Watches the other clients' writes at a random node. Skips keyspaces of several ranges, whose dots are
    /// not unique.
    pub(super) async fn watch_tentative(&mut self) -> Option<()> {
        let at = self.node();
        let mut process = self.world.process(at)?;
        let service = WatchService::new(process.gateway.watches().clone());
        let keyspace = self.keyspace().to_owned();
        let request = WatchRequest { keyspace, tentative: true, ..WatchRequest::default() };
        let until = Instant::now() + WATCH_TIME;
        let opened = timeout_at(until, service.watch(tonic::Request::new(request)));
        let mut messages = process.run_while_alive(opened).await?.ok()?.ok()?.into_inner();
        let mut reported = Reported::default();
        while Instant::now() < until {
            let next = process.run_while_alive(timeout_at(until, messages.next())).await;
            let Some(Ok(Some(Ok(message)))) = next else { break };
            if self.world.range_count(self.keyspace()) != 1 {
                break;
            }
            if let Err(problem) = reported.record(&message) {
                self.report(format!("tentative watch at node {}: {problem}", at + 1));
            }
            if self.rng.percent(20) {
                sleep(self.caller.random.between(Duration::ZERO, PAUSE_MAX)).await;
            }
        }
        let is_resolved = !reported.tentative.is_disjoint(&reported.resolved);
        self.world.reach_if(is_resolved, Situation::TentativeEventResolved);
        Some(())
    }
}
