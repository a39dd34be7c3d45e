//! A report as JSON.

use std::collections::BTreeMap;

use serde_json::{Value as Json, json};

use super::{Counts, Finding, Group, Report, RunSummary};
use crate::application::fault::FaultKind;
use crate::application::finding::FindingKind;

impl Report {
    /// The content of `results.json`.
    pub fn to_json(&self) -> Json {
        let run = |run: &RunSummary| {
            json!({
                "fault": run.fault.map(FaultKind::name),
                "requests": run.requests,
                "faulted_requests": run.faulted_requests,
                "failure": run.failure,
                "findings": BTreeMap::from_iter(run.findings.iter().map(|(kind, count)| (kind.name(), count))),
                "took_ms": run.took.as_millis() as u64,
            })
        };
        let group = |(group, counts): (&Group, &Counts)| {
            let mut object = json!(group);
            (object["requests"], object["fallbacks"]) =
                (json!(counts.requests), json!(counts.fallbacks));
            let count_of = |kind: FindingKind| {
                (kind.name(), counts.findings.get(&kind).map_or(0, |it| it.count))
            };
            object["findings"] = json!(BTreeMap::from(FindingKind::ALL.map(count_of)));
            object
        };
        let finding = |(kind, group, finding): (FindingKind, &Group, &Finding)| {
            json!({
                "kind": kind.name(),
                "keyspace": group.keyspace,
                "prefix": group.prefix,
                "level": group.level,
                "count": finding.count,
                "age_max_ms": finding.age_max.map(|age| age.as_millis() as u64),
                "run": finding.run,
                "in_failed_run": self.is_in_failed_run(finding),
                "timeline": finding.timeline,
                "remedy": kind.remedy(finding.api),
            })
        };
        let probes = self.probes.iter().flat_map(|(fault, tallies)| {
            tallies.iter().map(|(probe, tally)| {
                let (operation, level) = (probe.operation(), probe.level().to_string());
                json!({"fault": fault.name(), "operation": operation, "level": level, "served": tally.served, "sent": tally.sent,
                    "slowest_ms": tally.slowest.as_millis() as u64})
            })
        });
        let sides =
            self.lasting.iter().flat_map(|(fault, it)| it.iter().map(move |it| (fault, it)));
        let lasting = sides.flat_map(|(fault, side)| {
            side.shares.iter().map(move |(probe, share)| {
                json!({"fault": fault.name(), "side": side.name, "keyspace": side.keyspace, "operation": probe.operation(),
                    "level": probe.level().to_string(), "served": share.served, "guaranteed": share.guaranteed})
            })
        });
        let gaps = self.coverage.gaps.iter().map(|(pattern, faults)| {
            json!({"pattern": pattern.to_string(), "faults": Vec::from_iter(faults.iter().map(|it| it.name()))})
        });
        let coverage = json!({
            "patterns": self.coverage.patterns,
            "covered": self.coverage.covered(),
            "uncovered": Vec::from_iter(gaps),
            "limit": self.coverage.limit,
        });
        json!({
            "outcome": self.outcome().label(),
            "headline": self.headline(),
            "seed": self.options.seed,
            "repeat": self.repeat_command(&self.command()),
            "runs": Vec::from_iter(self.runs.iter().map(run)),
            "skipped": BTreeMap::from_iter(self.coverage.skipped.iter().map(|fault| (fault.name(), fault.obstacle()))),
            "coverage": coverage,
            "requests_around_failure": self.failure.requests,
            "groups": Vec::from_iter(self.groups.iter().map(group)),
            "findings": Vec::from_iter(self.findings().into_iter().map(finding)),
            "probes": Vec::from_iter(probes),
            "lasting_outages": Vec::from_iter(lasting),
            "unrecorded_requests": self.unrecorded_requests,
        })
    }
}
