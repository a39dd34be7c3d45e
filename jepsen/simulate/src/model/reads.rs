//! The reads of the model workload. Each records what its response shows of every key that it covers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response, term};
use quorate_types::{ConflictPolicy, Mode};

use super::call::{Call, NEVER, Part, ReadPoint, Served, TERMS, View};
use super::client::{LastGet, Reply};
use super::generator::top_of;
use super::lifetimes::last_expiry;
use super::{Generator, INDEX};
use crate::cluster::READY_TIMEOUT;
use crate::request::{Level, PAGE_ROWS, PROBE_KEY, decode_value, encode_key};

const HISTORY_VERSIONS: usize = 4;

fn text(bytes: &Bytes) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// The view of an entry that stands for its key. With siblings, it may have the expiry of the last one.
pub(super) fn first_of(entry: &v1::KeyValue, others: Option<u32>) -> View {
    let expires_at = if others == Some(0) { entry.expires_at } else { NEVER };
    View::First(Part { expires_at, ..Part::of(entry) }, others)
}

/// All pages of a scan or a query.
struct Pages {
    call: Call,
    rows: Vec<v1::KeyValue>,
    prefixes: Vec<Bytes>,
}

impl Generator {
    /// The consistency and the revision of a read, which is at an earlier revision at times.
    fn any_read(&mut self) -> (Option<v1::Consistency>, u64) {
        if self.revision > 0 && self.random.percent(15) {
            return (self.committed_level().to_proto(), self.revision);
        }
        let level = self.read_level();
        (self.consistency(level), 0)
    }

    /// Adds what a read showed to its call, and records it. Known keys below `prefix` that it lacks get `absent`.
    fn record_rows(
        &self,
        mut call: Call,
        prefix: &str,
        mut rows: BTreeMap<String, View>,
        absent: &View,
    ) {
        for key in self.model.record.lock().keys.keys().filter(|it| it.starts_with(prefix)) {
            rows.entry(key.clone()).or_insert_with(|| absent.clone());
        }
        call.reads = rows.into_iter().collect();
        self.record(call);
    }

    pub(super) async fn get_any(&mut self, key: String) -> Option<()> {
        let (mut consistency, at_revision) = self.any_read();
        let is_linearizable = |it: &&mut v1::Consistency| {
            Level::Linearizable.to_proto().is_some_and(|level| level.rungs == it.rungs)
        };
        if let Some(it) = consistency.as_mut().filter(is_linearizable) {
            it.fence = self.model.profile.mode == Mode::Mixed
                && at_revision == 0
                && self.random.percent(25);
        }
        self.get(key, consistency, at_revision).await
    }

    pub(super) async fn get(
        &mut self,
        key: String,
        consistency: Option<v1::Consistency>,
        at_revision: u64,
    ) -> Option<()> {
        let with_lease = self.lease.is_some() && at_revision == 0;
        let request = v1::GetRequest {
            key: key.clone().into(),
            consistency,
            at_revision,
            with_lease,
            ..Default::default()
        };
        let Reply { mut call, result } = self.send(Request::Get(request)).await;
        let Ok(Response::Get(got)) = result else { return None };
        let parts = Part::all(got.entry.as_ref(), &got.siblings, got.typed.as_ref());
        if with_lease {
            self.check_lease(&key, &parts, got.lease);
        }
        if at_revision > 0 {
            (call.read_point, call.served) = (ReadPoint::Exactly(at_revision), Served::Other);
        } else {
            let is_committed = call.read_point != ReadPoint::Uncommitted;
            self.last_get = Some(LastGet {
                key: key.clone(),
                ids: parts.iter().map(|it| it.id).collect(),
                revision: got.entry.filter(|_| is_committed).map_or(0, |it| it.revision),
                context: got.receipt?.context,
                expires_at: last_expiry(&parts),
                end: call.end,
            });
        }
        self.record(Call { reads: vec![(key, View::All(parts))], ..call });
        Some(())
    }

    /// Checks that a get which shows the value of a put with a lease reports that lease.
    fn check_lease(&self, key: &str, parts: &[Part], reported: u64) {
        let record = self.model.record.lock();
        let is_shown = |id| parts.iter().any(|it| Some(it.id) == id);
        let mut writes = record.calls.iter().flat_map(|it| &it.writes);
        let leased = writes.find(|it| it.lease != 0 && it.key == key && is_shown(it.adds));
        let expected = leased.map_or(reported, |it| it.lease);
        drop(record);
        if reported != expected {
            self.report(format!(
                "wrong-lease: {key} has lease {expected}, but a get reports {reported}"
            ));
        }
    }

    /// Sends a scan or a query until its last page. The call promises only what all pages do.
    async fn read_pages(&mut self, mut request: Request) -> Option<Pages> {
        let mut pages: Option<Pages> = None;
        loop {
            let Reply { mut call, result } = self.send(request.clone()).await;
            let (rows, prefixes, next, revision) = match result.ok()? {
                Response::Scan(it) => (it.entries, it.prefixes, it.next_page_token, it.at_revision),
                Response::Query(it) => (it.entries, Vec::new(), it.next_page_token, it.at_revision),
                _ => return None,
            };
            let (page_token, consistency, at_revision) = match &mut request {
                Request::Scan(it) => (&mut it.page_token, &mut it.consistency, it.at_revision),
                Request::Query(it) => (&mut it.page_token, &mut it.consistency, it.at_revision),
                _ => return None,
            };
            if let Some(it) = consistency.as_mut().filter(|_| call.session.is_some()) {
                it.session_token = self.session.1.clone();
            }
            call.read_point = match (revision, call.read_point) {
                (_, ReadPoint::Uncommitted) => ReadPoint::Uncommitted,
                (0, _) => ReadPoint::AtLeast(0),
                _ => ReadPoint::Exactly(revision),
            };
            let all = pages.get_or_insert_with(|| Pages {
                call: call.clone(),
                rows: Vec::new(),
                prefixes: Vec::new(),
            });
            if at_revision > 0
                || (call.served, &call.fallback) != (all.call.served, &all.call.fallback)
            {
                all.call.served = Served::Other;
            }
            // A ladder may serve pages without a snapshot from either store.
            let points = [call.read_point, all.call.read_point];
            if points.iter().all(|it| !matches!(it, ReadPoint::Exactly(_))) {
                all.call.read_point =
                    if points[0] == points[1] { points[0] } else { ReadPoint::Uncommitted };
            } else if points[0] != points[1] {
                self.report(format!("inconsistent-pages: {} follows {}", call.text, all.call.text));
            }
            all.call.end = call.end;
            all.rows.extend(rows.into_iter().filter(|it| it.key != encode_key(PROBE_KEY)));
            all.prefixes.extend(prefixes);
            *page_token = next;
            if page_token.is_empty() {
                return pages;
            }
        }
    }

    /// Scans, checks the order of the rows, and returns what they show.
    async fn scan(&mut self, request: v1::ScanRequest) -> Option<(Pages, BTreeMap<String, View>)> {
        let (reverse, policy) = (request.reverse, self.model.profile.policy);
        let pages = self.read_pages(Request::Scan(request)).await?;
        let is_in_order = |one: &Bytes, next: &Bytes| if reverse { one > next } else { one < next };
        if !pages.rows.is_sorted_by(|one, next| is_in_order(&one.key, &next.key))
            || !pages.prefixes.is_sorted_by(is_in_order)
        {
            self.report(format!(
                "unordered: {:?} and {:?} from {}",
                pages.rows, pages.prefixes, pages.call.text
            ));
        }
        let view = |row: &v1::KeyValue| match policy {
            ConflictPolicy::Counter => View::All(Part::of_sum(decode_value(&row.value))),
            ConflictPolicy::Set | ConflictPolicy::Map => View::Exists(None, true),
            ConflictPolicy::LastWriteWins => first_of(row, Some(0)),
            ConflictPolicy::Siblings => first_of(row, Some(row.siblings)),
        };
        let rows = pages.rows.iter().map(|row| (text(&row.key), view(row))).collect();
        Some((pages, rows))
    }

    fn any_scan(&mut self, prefix: &str) -> v1::ScanRequest {
        let ((consistency, at_revision), prefix) = (self.any_read(), prefix.to_owned().into());
        let (reverse, limit) = (self.random.percent(25), *self.random.pick(&[2, PAGE_ROWS, 0]));
        v1::ScanRequest { prefix, reverse, limit, consistency, at_revision, ..Default::default() }
    }

    pub(super) async fn scan_any(&mut self, key: String) -> Option<()> {
        let request = self.any_scan(top_of(&key));
        let (pages, rows) = self.scan(request).await?;
        self.record_rows(pages.call, top_of(&key), rows, &View::All(Vec::new()));
        Some(())
    }

    /// Lists the keys without a slash, and the prefixes of the others.
    pub(super) async fn list(&mut self) -> Option<()> {
        let request =
            v1::ScanRequest { delimiter: "/".into(), limit: PAGE_ROWS, ..self.any_scan("key-") };
        let (Pages { mut call, prefixes, .. }, mut rows) = self.scan(request).await?;
        rows.extend(prefixes.iter().map(|it| (text(it), View::Count(1..=u64::MAX))));
        for key in self.model.record.lock().keys.keys() {
            let (key, absent) = match top_of(key) {
                top if top == key => (key.clone(), View::All(Vec::new())),
                top => (format!("{top}/"), View::Count(0..=0)),
            };
            rows.entry(key).or_insert(absent);
        }
        call.reads = rows.into_iter().collect();
        self.record(call);
        Some(())
    }

    pub(super) async fn query(&mut self, key: String) -> Option<()> {
        let (wanted, prefix) = (self.random.below(TERMS as usize) as i64, top_of(&key));
        let v1::ScanRequest { limit, consistency, at_revision, .. } = self.any_scan(prefix);
        let term = Some(v1::Term { term: Some(term::Term::Text(wanted.to_string().into())) });
        let terms = vec![v1::TermSpan { from: term.clone(), to: term }];
        let request = v1::QueryRequest {
            index: INDEX.to_owned(),
            terms,
            limit,
            consistency,
            at_revision,
            ..Default::default()
        };
        let request = v1::QueryRequest { prefix: prefix.to_owned().into(), ..request };
        let Pages { call, rows, .. } = self.read_pages(Request::Query(request)).await?;
        if let Some(row) = rows.iter().find(|it| Part::of(it).id % TERMS != wanted) {
            self.report(format!("misindexed: {row:?} for the term {wanted}, from {}", call.text));
        }
        let rows = rows.iter().map(|row| (text(&row.key), View::Exists(Some(wanted), true)));
        self.record_rows(call, prefix, rows.collect(), &View::Exists(Some(wanted), false));
        Some(())
    }

    /// Counts the keys with a prefix.
    pub(super) async fn aggregate(&mut self, key: String) -> Option<()> {
        let (prefix, consistency) = (top_of(&key).to_owned(), self.committed_level().to_proto());
        let mut request = v1::AggregateRequest {
            prefix: prefix.clone().into(),
            consistency,
            ..Default::default()
        };
        let mut count = 0;
        loop {
            let Reply { call, result } = self.send(Request::Aggregate(request.clone())).await;
            let Ok(Response::Aggregate(page)) = result else { return None };
            count += page.groups.iter().map(|it| it.keys).sum::<u64>();
            request.page_token = page.next_page_token;
            if request.page_token.is_empty() {
                let (reads, served) = (vec![(prefix, View::Count(count..=count))], Served::Other);
                let call = Call {
                    reads,
                    served,
                    read_point: ReadPoint::Exactly(page.at_revision),
                    ..call
                };
                return (page.at_revision > 0).then(|| self.record(call));
            }
        }
    }

    /// Records a plain value that a history or a watch has reported for an earlier revision.
    pub(super) fn record_version(&self, source: &str, entry: &v1::KeyValue, revision: u64) {
        if !self.model.profile.policy.is_typed() {
            let (reads, now) = (vec![(text(&entry.key), first_of(entry, None))], self.model.now());
            let (text, read_point) = (source.to_owned(), ReadPoint::Exactly(revision));
            self.record(Call { text, start: now, end: now, reads, read_point, ..Call::default() });
        }
    }

    pub(super) async fn history(&mut self, key: String) -> Option<()> {
        let (limit, consistency) = (HISTORY_VERSIONS as u32, self.committed_level().to_proto());
        let request = v1::HistoryRequest {
            key: key.clone().into(),
            limit,
            consistency,
            ..Default::default()
        };
        let Reply { call, result } = self.send(Request::History(request)).await;
        let Ok(Response::History(page)) = result else { return None };
        let revisions = page.entries.iter().filter_map(|it| Some(it.version.as_ref()?.revision));
        for entry in
            page.entries.iter().filter(|it| !it.deleted).filter_map(|it| it.version.as_ref())
        {
            self.record_version(&call.text, entry, entry.revision);
        }
        let reads = vec![(key, View::History(revisions.collect(), HISTORY_VERSIONS))];
        self.record(Call { reads, ..call });
        Some(())
    }

    /// Reads all keys once the replicas have converged, and then the log.
    pub(super) async fn final_reads(&mut self) -> Result<(), String> {
        let (model, unreadable) = (self.model.clone(), "unreadable after recovery");
        let consistency = model.workload.strongest_level().for_reads().to_proto();
        let request = v1::ScanRequest {
            prefix: "key-".into(),
            consistency: consistency.clone(),
            ..Default::default()
        };
        // Values must be gone in time, however long convergence takes.
        let (pages, rows) = self.scan(request.clone()).await.ok_or(unreadable)?;
        self.record_rows(pages.call, "key-", rows, &View::All(Vec::new()));
        let has_converged = || model.world.check_converged().is_ok();
        model
            .world
            .eventually("the replicas have converged again", READY_TIMEOUT, has_converged)
            .await?;
        if model.profile.mode == Mode::Eventual && model.profile.capacity_bytes > 0 {
            // The node that evicts may have received the last writes only now. It visits four ranges at a time: to finish
            // its current check, to measure again, and to evict.
            let world = &model.world;
            let visits =
                world.longest_round_trip() * world.range_count(&self.keyspace()) as u32 * 3 / 4;
            tokio::time::sleep(world.scaled(Duration::from_secs(1)) + visits).await;
            let description = "the evictions have reached all replicas";
            model.world.eventually(description, READY_TIMEOUT, has_converged).await?;
        }
        self.is_final = true;
        let (pages, rows) = self.scan(request).await.ok_or(unreadable)?;
        let is_partial = |view: &View| !matches!(view, View::All(_) | View::First(_, Some(0)));
        let partial =
            BTreeSet::from_iter(rows.iter().filter(|it| is_partial(it.1)).map(|it| it.0.clone()));
        self.record_rows(pages.call.clone(), "key-", rows, &View::All(Vec::new()));
        for key in partial {
            self.get(key, consistency.clone(), 0).await.ok_or(unreadable)?;
        }
        if model.profile.mode == Mode::Eventual {
            let used: usize = pages.rows.iter().map(|it| it.key.len() + it.value.len()).sum();
            let is_too_large = (1..used as u64).contains(&model.profile.capacity_bytes);
            return if is_too_large { Err(format!("eviction left {used} bytes")) } else { Ok(()) };
        }
        // This scan's revision is after those of all reads.
        let request = v1::ScanRequest { prefix: "none".into(), consistency, ..Default::default() };
        let ReadPoint::Exactly(revision) =
            self.scan(request).await.ok_or(unreadable)?.0.call.read_point
        else {
            self.report("a linearizable scan has no revision".to_owned());
            return Ok(());
        };
        let log = self.read_log(revision).await?;
        model.record.lock().log = log;
        Ok(())
    }
}
