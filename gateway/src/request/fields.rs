//! Gives the empty fields of a client's request their meaning, and lists the fields that had no effect.
//!
//! Only the node that the client is connected to does this, so its peers see complete requests. A field
//! without effect is not an error.

use bytes::Bytes;
use quorate_cluster::catalog::KEYSPACE_DEFAULT;
use quorate_proto::v1::{self, pipeline_request::Request};

use crate::request::context::Context;

/// The token that starts a new session.
pub(crate) const SESSION_BEGIN: &[u8] = &[0];

/// Replaces an empty keyspace name by `default`. Call it before checking permissions.
pub fn default_keyspace(name: &mut String) {
    if name.is_empty() {
        name.push_str(KEYSPACE_DEFAULT);
    }
}

/// Fills in the keyspace, the session, and the enums that a rung's other fields imply. `is_eventual` returns
/// whether a keyspace's default level is eventual; no other default is ever weakened.
pub(crate) fn fill_defaults(
    request: &mut Request,
    context: &mut Context,
    is_eventual: impl FnOnce(&str) -> bool,
) {
    if let Some(name) = request.keyspace_mut() {
        default_keyspace(name);
    }
    if let Request::Scan(scan) = request {
        for interval in &mut scan.snapshot_with {
            default_keyspace(&mut interval.keyspace);
        }
    }
    let Some(consistency) = request.consistency_mut() else {
        return;
    };
    let consistency = consistency.get_or_insert_default();
    if consistency.session_token.is_empty() && !consistency.no_session {
        consistency.session_token = Bytes::from_static(SESSION_BEGIN);
        context.is_session_generated = true;
    }
    let lacks_level = |rung: &v1::Rung| {
        rung.level == 0
            && (rung.copies != 0 || rung.copies_count != 0 || rung.strict || rung.ack != 0)
    };
    let implies_level =
        consistency.rungs.iter().any(lacks_level) && request.keyspace().is_some_and(is_eventual);
    for rung in rungs_of(request) {
        if implies_level && lacks_level(rung) {
            rung.set_level(v1::Level::Eventual);
        }
        if rung.level() == v1::Level::Eventual && rung.copies == 0 && rung.copies_count != 0 {
            rung.set_copies(v1::Copies::Count);
        }
    }
}

/// The ladder of a request; empty for the default level.
pub(crate) fn rungs_of(request: &mut Request) -> &mut [v1::Rung] {
    match request.consistency_mut() {
        Some(Some(consistency)) => &mut consistency.rungs,
        Some(None) | None => &mut [],
    }
}

/// Lists in a request's receipt the fields that it set to no effect.
pub(crate) fn report_ignored(request: &mut Request, receipt: &mut v1::Receipt) {
    let is_write = request.is_write();
    for (index, rung) in rungs_of(request).iter().enumerate() {
        check_rung(rung, is_write, |is_ignored, text| {
            if is_ignored {
                receipt.ignored.push(format!("consistency.rungs[{index}].{text}"));
            }
        });
    }
    let served = receipt.level.unwrap_or_default().level();
    check_request(request, served, |is_ignored, text| {
        if is_ignored {
            receipt.ignored.push(text.to_owned());
        }
    });
}

fn check_rung(rung: &v1::Rung, is_write: bool, mut report_if: impl FnMut(bool, &str)) {
    // Listing every field makes the compiler point here when one is added.
    let v1::Rung { level: _, budget_ms: _, staleness_max_ms, copies, copies_count, strict, ack } =
        *rung;
    let is_eventual = rung.level() == v1::Level::Eventual;
    report_if(
        staleness_max_ms != 0 && rung.level() != v1::Level::Bounded,
        "staleness_max_ms: requires LEVEL_BOUNDED",
    );
    report_if(copies != 0 && !is_eventual, "copies: requires LEVEL_EVENTUAL");
    report_if(
        copies_count != 0 && !(is_eventual && rung.copies() == v1::Copies::Count),
        "copies_count: requires LEVEL_EVENTUAL and COPIES_COUNT",
    );
    report_if(strict && !is_eventual, "strict: requires LEVEL_EVENTUAL");
    report_if(
        ack != 0 && !(is_eventual && is_write && rung.ack() == v1::Ack::Memory),
        "ack: requires a known value and a write at LEVEL_EVENTUAL",
    );
}

fn check_request(request: &mut Request, served: v1::Level, mut report_if: impl FnMut(bool, &str)) {
    let mut at_revision = 0;
    match &*request {
        Request::Get(get) => at_revision = get.at_revision,
        Request::Aggregate(aggregate) => at_revision = aggregate.at_revision,
        Request::Query(query) => {
            at_revision = query.at_revision;
            report_if(query.index_id != 0, "index_id: only nodes set it");
        }
        Request::Scan(scan) => {
            at_revision = scan.at_revision;
            report_if(
                !scan.snapshot_with.is_empty()
                    && (at_revision != 0 || served != v1::Level::Linearizable),
                "snapshot_with: requires LEVEL_LINEARIZABLE without at_revision",
            );
        }
        Request::Delete(delete) if delete.prefix => {
            report_if(delete.context.is_some(), "context: applies only to a single key");
            report_if(
                delete.request_id.is_some() && served == v1::Level::Eventual,
                "request_id: a repeated step at LEVEL_EVENTUAL deletes the keys that exist then",
            );
        }
        Request::AwaitConverged(awaited) => report_if(
            !awaited.key.is_empty() && awaited.context.is_empty(),
            "key: requires a context; all keys of the session were awaited",
        ),
        Request::LeaseShow(show) if show.range == 0 => {
            report_if(show.granted != 0, "granted: requires a range");
            report_if(!show.named.is_empty(), "named: requires a range");
        }
        _ => {}
    }
    if let Some(Some(consistency)) = request.consistency_mut() {
        let token = &consistency.session_token;
        report_if(
            at_revision != 0 && token.len() > SESSION_BEGIN.len(),
            "consistency.session_token: does not constrain a read with at_revision",
        );
        report_if(
            consistency.no_session && !token.is_empty(),
            "consistency.no_session: the request has a session token",
        );
        report_if(
            consistency.best_available && token.is_empty(),
            "consistency.best_available: requires a session",
        );
    }
}
