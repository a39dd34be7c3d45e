//! Deletes keys whose lease is kept in another range and has ended. The leader of a range with such keys asks
//! the leases' home ranges which leases have ended, and proposes a `LeaseCut` entry to its own log.
//!
//! Polling needs no list of ranges to notify and survives any restart. A key that was attached while its
//! lease was ending is found by the next poll.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt};
use quorate_cluster::catalog::{KeyspaceView, RangeView};
use quorate_proto::internal::{LeaseCut, command, lease_cut};
use quorate_proto::v1;
use quorate_raft::Group;
use quorate_raft::machine::leases::LeaseName;
use quorate_types::{Mode, RangeId};
use tokio::time::Instant;

use crate::gateway::{Gateway, WeakGateway};
use crate::request::context::Context;
use crate::request::request_ids::unnamed;

/// The pause between two polling rounds.
const LOOK_INTERVAL: Duration = Duration::from_millis(500);
/// The timeout of one query. A range that does not respond is asked again in the next round.
const ASK_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of leases in one query, and in one log entry.
const LEASES_ASKED_MAX: usize = 1_000;
/// Maximum number of concurrent queries.
const QUESTIONS_MAX: usize = 8;

/// A query to one home range: the leases to ask about, and the group whose keys are attached to them.
struct Question<'a> {
    keyspace: &'a KeyspaceView,
    home: &'a RangeView,
    group: Arc<Group>,
    names: Vec<LeaseName>,
}

/// Polls until the gateway is dropped.
pub(crate) async fn watch(gateway: WeakGateway) {
    while let Some(gateway) = gateway.upgrade() {
        look(&gateway).await;
        drop(gateway);
        tokio::time::sleep(LOOK_INTERVAL).await;
    }
}

async fn look(gateway: &Gateway) {
    let catalog = gateway.node().catalog();
    let leased = catalog
        .keyspaces()
        .iter()
        .filter(|keyspace| keyspace.options.mode != Mode::Eventual && keyspace.ranges.len() > 1)
        .filter(|keyspace| !keyspace.is_closed());
    let mut questions = Vec::new();
    for keyspace in leased {
        for range in &keyspace.ranges {
            if let Some(group) = gateway.node().group(range.id).filter(|g| g.is_leader()) {
                questions_of(keyspace, &group, &mut questions);
            }
        }
    }
    stream::iter(questions)
        .for_each_concurrent(QUESTIONS_MAX, |question| ask(gateway, question))
        .await;
}

fn questions_of<'a>(
    keyspace: &'a KeyspaceView,
    group: &Arc<Group>,
    questions: &mut Vec<Question<'a>>,
) {
    let mut after = None;
    loop {
        let names = group.foreign_leases(after, LEASES_ASKED_MAX);
        let Some(last) = names.last().copied() else {
            return;
        };
        after = Some(last);
        let mut by_home: BTreeMap<RangeId, Question<'a>> = BTreeMap::new();
        for name in names {
            let (home, _) = keyspace.route(&name.id.home_key());
            let question = by_home.entry(home.id).or_insert_with(|| Question {
                keyspace,
                home,
                group: Arc::clone(group),
                names: Vec::new(),
            });
            question.names.push(name);
        }
        questions.extend(by_home.into_values());
    }
}

async fn ask(gateway: &Gateway, question: Question<'_>) {
    let Question {
        keyspace,
        home,
        group,
        names,
    } = question;
    let named = names.iter().map(|name| v1::LeaseNamed {
        id: name.id.0,
        granted: name.granted.0,
    });
    let request = v1::LeaseShowRequest {
        keyspace: keyspace.name.clone(),
        range: home.id.0,
        named: named.collect(),
        ..v1::LeaseShowRequest::default()
    };
    let now = Instant::now();
    let context = Context::new(now, now + ASK_TIMEOUT);
    // If the home range does not respond, assume that its leases are still alive.
    let Ok(shown) = gateway.show_in(keyspace, home, request, context).await else {
        return;
    };
    if shown.over.is_empty() {
        return;
    }
    let items = shown.over.iter().map(|over| lease_cut::Item {
        id: over.id,
        granted: over.granted,
    });
    let cut = LeaseCut {
        items: items.collect(),
    };
    let command = unnamed(command::Operation::LeaseCut(cut));
    if let Err(error) = group.propose(command, Instant::now() + ASK_TIMEOUT).await {
        tracing::debug!(range = %group.range_id(), %error, "failed to delete keys of ended leases");
    }
}
