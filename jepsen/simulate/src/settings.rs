//! The configuration of a cluster and its clients: numeric settings that a seed chooses, each of which can be
//! overridden by name.
//!
//! Faults are in `schedule`, and the numbers of nodes and clients in `draws`.

use std::time::Duration;

use quorate_storage::disk::sim::SeededRng;
use quorate_types::batches::{Batch, BatchSizes};

use crate::draws::{Dimensions, Size, log_uniform, stream};
use crate::lasting_faults;
use crate::plan::Family::{Accidents, All, Calm, Levels, Regions, Topology};
use crate::plan::{Family, one_of, workloads};
use crate::workload::Workload;

/// The largest value that a keyspace can allow.
pub(crate) const HUGE_VALUE_BYTES: u64 = 8 << 20;
/// Default clock error bound for read leases.
pub(crate) const LEASE_BOUND_MS: u64 = 200;
/// The percentage of seeds in which one setting is drawn from its whole range. Most seeds have one such setting.
const UNUSUAL_PERCENT: u64 = 8;
const EAGER_PURGE_PERCENT: u64 = 15;

/// The configuration of nodes and clients.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// Number of primaries per range.
    pub replication: u32,
    /// Amount of data that the engine buffers in memory before it flushes.
    pub memory_bytes: usize,
    /// Maximum time between engine flushes.
    pub flush_interval: Duration,
    /// Size of a WAL segment.
    pub segment_bytes: u64,
    /// Number of WAL segments above which live entries are moved out of the oldest.
    pub kept_segments: usize,
    /// Latency of a disk sync.
    pub sync_latency: Duration,
    /// Number of entries after which a range's log is purged.
    pub purge_entries: u64,
    /// Number of entries that a purge retains.
    pub kept_entries: u64,
    /// Maximum number of keys that one log entry absorbs from the eventual store.
    pub absorb_keys_max: usize,
    /// Whether few events are buffered and sent at a time, so that watches fall behind and read the history.
    pub has_small_watch_buffers: bool,
    /// Whether finished incarnations are retired as soon as possible.
    pub closes_at_once: bool,
    /// Maximum pause between two calls of a client.
    pub pause_max: Duration,
    /// Number of keys in use at a time, per workload.
    pub keys: i64,
    /// Number of ranges in each keyspace that has transactions.
    pub ranges: u64,
    /// Whether nodes are spread over three regions with WAN latency between them.
    pub has_regions: bool,
    /// Clock error bound for read leases, in milliseconds. 0 disables lease reads.
    pub lease_bound_ms: u64,
    /// How far the other clocks run ahead of a partitioned leader's clock, in milliseconds.
    pub clock_error_ms: u64,
    /// Size at which ordered keyspaces split automatically. 0 disables automatic splits.
    pub split_bytes: u64,
    /// Maximum value size in the `large-values` workload.
    pub value_max_bytes: u64,
    /// Whether liveness is checked before the faults are healed.
    pub checks_liveness: bool,
    /// Whether clients keep running during that check. Otherwise the ranges become idle.
    pub stays_busy: bool,
    /// Whether the run ends with a rolling restart.
    pub restarts_nodes: bool,
    /// Whether a fault interrupts an operation after the cluster has recovered and become idle.
    pub interrupts_idle_cluster: bool,
    /// Whether requests finally cost CPU time, and all CPUs stall under load.
    pub overloads: bool,
    /// Whether the workloads start before all nodes know their keyspaces, and before those have leaders.
    pub starts_early: bool,
    /// Whether the run ends with requests just after a node's pause, and just after a keyspace's creation.
    pub sends_sudden_requests: bool,
    /// Whether the host of a killed process refuses connections. Otherwise it is silent, as behind a firewall.
    pub refuses_connections: bool,
    /// Whether every new process receives duplicates of its predecessor's messages.
    pub redelivers_after_restart: bool,
    /// Whether some first attempts of writes arrive after their retries.
    pub holds_attempts: bool,
    /// Whether many responses to writes are lost, also across partitions.
    pub loses_responses: bool,
    /// Whether some clients have wrong wall clocks.
    pub has_wrong_client_clocks: bool,
    /// Whether range leaders are interrupted often and briefly.
    pub flaps: bool,
    /// Whether eventual requests take the Dynamo path on healthy ranges too.
    pub forces_fallback: bool,
    /// The bandwidth of each link between nodes, which its connections share. 0 is unlimited.
    pub link_bytes_per_second: u64,
    /// The log entries and snapshots that may be in flight to one peer.
    pub peer_budget_bytes: usize,
    /// Size at which a range's log is purged.
    pub purge_bytes: u64,
    /// The best-effort hints that a range keeps.
    pub spare_hint_bytes: usize,
    /// How long small ranges must be idle before they merge automatically.
    pub merge_after: Duration,
    /// Number of files of each engine.
    pub engine_files: u32,
    /// The lowered sizes of internal batches.
    pub batches: BatchSizes,
}

/// A named numeric accessor for one field of [`Settings`].
pub struct Setting {
    /// The setting's name on the command line.
    pub name: &'static str,
    /// The inclusive range of valid values.
    bounds: (u64, u64),
    /// The simplest value, which a reader of a trace can ignore.
    simplest: u64,
    /// Whether a scenario applies the setting.
    is_used_in: fn(Family) -> bool,
    /// How a seed chooses the value.
    draw: fn(&mut Draw) -> u64,
    get: fn(&Settings) -> u64,
    set: fn(&mut Settings, u64),
}

/// What a seed's choice of one setting depends on.
struct Draw {
    rng: SeededRng,
    seed: u64,
    family: Family,
    dimensions: Dimensions,
    simplest: u64,
}

/// A setting from its name, its unit and field, its bounds and simplest value, its scenarios, and its draw.
macro_rules! setting {
    ($name:literal, flag $field:ident, $scenarios:expr, $draw:expr) => {
        setting!($name, flag $field, (0, 1), 0, $scenarios, $draw)
    };
    ($name:literal, batch $batch:ident, $draw:expr) => {
        setting!($name, number batches[Batch::$batch], (0, 1 << 20), 0, ANY, $draw)
    };
    ($name:literal, $unit:ident $field:ident $([$at:expr])?, $bounds:expr, $simplest:expr, $scenarios:expr, $draw:expr) => {
        Setting {
            name: $name,
            bounds: $bounds,
            simplest: $simplest,
            is_used_in: $scenarios,
            draw: $draw,
            get: |settings| setting!(@get $unit settings.$field $([$at as usize])?) as u64,
            set: |settings, value| settings.$field $([$at as usize])? = setting!(@set $unit value),
        }
    };
    (@get millis $field:expr) => { $field.as_millis() };
    (@get micros $field:expr) => { $field.as_micros() };
    (@get $unit:ident $field:expr) => { $field };
    (@set millis $value:ident) => { Duration::from_millis($value) };
    (@set micros $value:ident) => { Duration::from_micros($value) };
    (@set flag $value:ident) => { $value == 1 };
    (@set number $value:ident) => { $value as _ };
}

const ANY: fn(Family) -> bool = |_| true;
const UNSCRIPTED: fn(Family) -> bool = |it| !it.is_scripted();
const WITH_CLIENTS: fn(Family) -> bool = |it| it != Accidents;

/// All settings that can be overridden.
pub const SETTINGS: &[Setting] = &[
    setting!("replication", number replication, (3, 7), 3, UNSCRIPTED, Draw::replication),
    setting!("memory-bytes", number memory_bytes, (4 << 10, 1 << 30), 256 << 10, ANY, Draw::memory_bytes),
    setting!("flush-millis", millis flush_interval, (10, 60_000), 300, ANY, |it| it.mostly((300, 5_000), (10, 60_000))),
    setting!("segment-bytes", number segment_bytes, (16 << 10, 1 << 30), 1 << 20, ANY, |it| it.mostly((1, 64), (1, 512)) << 14),
    setting!("kept-segments", number kept_segments, (2, 1 << 10), 4, ANY, |it| it.within(2, 4)),
    setting!("sync-micros", micros sync_latency, (0, 10_000_000), 100, ANY, Draw::sync_micros),
    setting!("purge-entries", number purge_entries, (1, 1 << 30), 400, ANY, Draw::purge_entries),
    setting!("kept-entries", number kept_entries, (0, 1 << 30), 133, ANY, Draw::kept_entries),
    setting!("absorb-keys", number absorb_keys_max, (1, 1 << 20), 64, ANY, |it| it.mostly((1, 64), (1, 1_024))),
    setting!("small-watch-buffers", flag has_small_watch_buffers, ANY, |it| it.percent(60)),
    setting!("closes-at-once", flag closes_at_once, ANY, |it| it.percent(30)),
    setting!("pause-millis", millis pause_max, (1, 60_000), 400, UNSCRIPTED, |it| it.dimensions.pause_ms(&mut it.rng)),
    setting!("keys", number keys, (1, 1_000), 1, UNSCRIPTED, |it| it.mostly((2, 5), (1, 1_000))),
    setting!("ranges", number ranges, (1, 64), 1, UNSCRIPTED, |it| it.mostly((1, 8), (1, 64))),
    setting!("regions", flag has_regions, ANY, |it| it.percent_in(&[Regions], 100)),
    setting!("lease-bound-millis", number lease_bound_ms, (0, 500), 0, UNSCRIPTED, Draw::lease_bound_ms),
    setting!("clock-error-millis", number clock_error_ms, (0, 60_000), 0, |it| it == Regions, Draw::lease_bound_ms),
    setting!("split-bytes", number split_bytes, (0, 1 << 30), 0, ANY, Draw::split_bytes),
    setting!("value-bytes", number value_max_bytes, (64, 16 << 20), 64, UNSCRIPTED, Draw::value_bytes),
    setting!("liveness", flag checks_liveness, UNSCRIPTED, Draw::checks_liveness),
    setting!("busy", flag stays_busy, UNSCRIPTED, |it| it.percent(30)),
    setting!("rolling-restart", flag restarts_nodes, UNSCRIPTED, |it| it.percent_in(&[All], 15)),
    setting!("idle-fault", flag interrupts_idle_cluster, UNSCRIPTED, |it| it.percent_in(&[All, Topology, Regions], 25)),
    setting!("overload", flag overloads, UNSCRIPTED, |it| it.percent_in(&[All], 5)),
    setting!("early-start", flag starts_early, UNSCRIPTED, |it| it.percent(25)),
    setting!("sudden-requests", flag sends_sudden_requests, UNSCRIPTED, |it| it.percent(20)),
    setting!("refused-connections", flag refuses_connections, ANY, |it| it.percent(70) * u64::from(it.family != Calm)),
    setting!("redelivery", flag redelivers_after_restart, |it| it != Levels, |it| it.percent_in(&[All], 30)),
    setting!("late-attempts", flag holds_attempts, WITH_CLIENTS, |it| it.write_fault(25)),
    setting!("lost-responses", flag loses_responses, WITH_CLIENTS, |it| it.write_fault(25)),
    setting!("client-clocks", flag has_wrong_client_clocks, WITH_CLIENTS, |it| it.write_fault(20)),
    setting!("flapping", flag flaps, WITH_CLIENTS, |it| it.write_fault(15)),
    setting!("fallback", flag forces_fallback, ANY, |it| it.write_fault(10)),
    setting!("link-bytes-per-second", number link_bytes_per_second, (0, 1 << 40), 0, ANY, Draw::bandwidth),
    setting!("peer-budget-bytes", number peer_budget_bytes, (1, 1 << 30), 32 << 20, ANY, |it| it.rarely(1 << 10, 1 << 20)),
    setting!("purge-bytes", number purge_bytes, (1, 1 << 30), 128 << 20, ANY, |it| it.rarely(1 << 10, 1 << 20)),
    setting!("spare-hint-bytes", number spare_hint_bytes, (0, 1 << 30), 64 << 20, ANY, |it| it.rarely(0, 1 << 20)),
    setting!("merge-after-millis", millis merge_after, (1, 1 << 30), 3_600_000, ANY, |it| it.rarely(500, 60_000)),
    setting!("engine-files", number engine_files, (1, 8), 1, ANY, |it| it.rarely(2, 4)),
    setting!("expiry-batch", batch Expiry, |it| it.within(1, 8) * it.percent(30)),
    setting!("append-batch", batch Append, Draw::batch),
    setting!("apply-batch", batch Apply, Draw::batch),
    setting!("snapshot-batch", batch SnapshotBytes, |it| it.batch() << 10),
    setting!("hint-batch", batch Hints, Draw::batch),
    setting!("repair-batch", batch Repair, Draw::batch),
    setting!("replication-batch", batch Replication, Draw::batch),
    setting!("cleanup-batch", batch Cleanup, Draw::batch),
    setting!("flush-batch", batch Flush, Draw::batch),
    setting!("flush-copy-batch", batch FlushCopyBytes, |it| it.batch() << 12),
    setting!("read-batch", batch Read, Draw::batch),
];

impl Draw {
    fn within(&mut self, min: u64, max: u64) -> u64 {
        log_uniform(&mut self.rng, min, max)
    }

    /// A value from the `usual` bounds, or rarely from the `whole` range.
    fn mostly(&mut self, usual: (u64, u64), whole: (u64, u64)) -> u64 {
        let (min, max) = if self.rng.percent(UNUSUAL_PERCENT) { whole } else { usual };
        self.within(min, max)
    }

    /// The simplest value, or rarely one from `min` to `max`.
    fn rarely(&mut self, min: u64, max: u64) -> u64 {
        self.mostly((self.simplest, self.simplest), (min, max))
    }

    /// A simulation would rarely fill a larger batch.
    fn batch(&mut self) -> u64 {
        self.within(1, 32) * self.percent(20)
    }

    /// Whether logs keep so few entries that any missed one takes a snapshot. It takes two settings together.
    fn purges_eagerly(&self) -> bool {
        stream(self.seed, "eager purges").percent(EAGER_PURGE_PERCENT)
    }

    fn purge_entries(&mut self) -> u64 {
        if self.purges_eagerly() { self.within(1, 8) } else { self.mostly((15, 400), (1, 400_000)) }
    }

    fn kept_entries(&mut self) -> u64 {
        if self.purges_eagerly() { self.within(0, 8) } else { self.mostly((3, 133), (0, 200_000)) }
    }

    /// The scripted scenarios demand that no request fails on a healthy cluster, within fixed timeouts.
    fn sync_micros(&mut self) -> u64 {
        self.mostly((100, 3_000), (1_000, if self.family.is_scripted() { 15_000 } else { 500_000 }))
    }

    fn bandwidth(&mut self) -> u64 {
        self.rarely(if self.family.is_scripted() { 1 << 20 } else { 32 << 10 }, 128 << 20)
    }

    /// 1 in this percentage of seeds, and otherwise 0.
    fn percent(&mut self, percent: u64) -> u64 {
        self.rng.percent(percent).into()
    }

    fn percent_in(&mut self, families: &[Family], percent: u64) -> u64 {
        self.percent(percent) * u64::from(families.contains(&self.family))
    }

    /// The scenario `levels` checks retries most thoroughly, and has few other faults.
    fn write_fault(&mut self, percent: u64) -> u64 {
        self.percent_in(&[All], percent) + self.percent_in(&[Levels], 2 * percent)
    }

    fn replication(&mut self) -> u64 {
        let is_large = self.dimensions.size == Size::Large;
        if is_large { one_of(&mut self.rng, &[3, 3, 3, 3, 4, 5, 5, 7]) } else { 3 }
    }

    fn memory_bytes(&mut self) -> u64 {
        // Any refusal fails `accidents`, and the smallest budgets are meant to cause some.
        self.mostly((16 << 10, 256 << 10), (4 << 10, 128 << 20))
            .max(u64::from(self.family == Accidents) * (256 << 10))
            .max(u64::from(self.has_large_siblings()) * (8 << 20))
    }

    fn lease_bound_ms(&mut self) -> u64 {
        LEASE_BOUND_MS * u64::from(self.family == Regions && self.seed.is_multiple_of(2))
    }

    fn split_bytes(&mut self) -> u64 {
        self.mostly((1_000, 8_000), (500, 256 << 20))
            * self.percent_in(&[All, Topology, Regions], 30)
    }

    fn value_bytes(&mut self) -> u64 {
        // Values that exceed the real message limit together are rare, because they take seconds of CPU time.
        if self.rng.percent(1) {
            return HUGE_VALUE_BYTES;
        }
        self.within(if self.has_large_siblings() { 384 << 10 } else { 100 }, 512 << 10)
    }

    /// Whether the siblings of a key can exceed the limit of a log entry. It takes large values, and memory for several.
    fn has_large_siblings(&self) -> bool {
        workloads(self.seed).contains(&Workload::LargeValues)
            && stream(self.seed, "large siblings").percent(70)
    }

    fn checks_liveness(&mut self) -> u64 {
        self.percent(40) | u64::from(lasting_faults::are_enabled(self.seed))
    }
}

impl Setting {
    /// Parses `name=value`.
    ///
    /// # Errors
    ///
    /// The name is unknown or the value is invalid. The message lists the valid names or the bounds.
    pub fn parse(text: &str) -> Result<(&'static Setting, u64), String> {
        let (name, value) = text.split_once('=').unwrap_or((text, ""));
        let setting = SETTINGS.iter().find(|setting| setting.name == name);
        let setting = setting.ok_or_else(|| {
            let names: Vec<&str> = SETTINGS.iter().map(|setting| setting.name).collect();
            format!("expected one of: {}", names.join(", "))
        })?;
        let (min, max) = setting.bounds;
        let value = value.parse().ok();
        let value = value.filter(|value| (min..=max).contains(value));
        let value = value.ok_or_else(|| format!("`{name}` must be from {min} to {max}"))?;
        Ok((setting, value))
    }

    /// Whether a run of this scenario would not have the value. Unused settings have their simplest value.
    pub fn is_ignored(&self, value: u64, family: Family) -> bool {
        !(self.is_used_in)(family) && value != self.simplest
    }
}

impl std::fmt::Debug for Setting {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name)
    }
}

impl Settings {
    /// Returns a copy with one setting changed.
    #[must_use]
    pub fn with(&self, setting: &Setting, value: u64) -> Settings {
        let mut changed = self.clone();
        (setting.set)(&mut changed, value);
        changed
    }

    /// Returns a copy with one setting at its simplest value.
    #[must_use]
    pub fn with_simplest(&self, setting: &Setting) -> Settings {
        self.with(setting, setting.simplest)
    }

    /// The settings that differ from `others`, with their values in `self`.
    pub fn diff<'a>(
        &'a self,
        others: &'a Settings,
    ) -> impl Iterator<Item = (&'static Setting, u64)> + 'a {
        let settings = SETTINGS.iter();
        let differ = settings.filter(|setting| (setting.get)(self) != (setting.get)(others));
        differ.map(|setting| (setting, (setting.get)(self)))
    }

    /// Draws each setting independently of the others.
    pub(crate) fn of_seed(seed: u64, family: Family, dimensions: Dimensions) -> Settings {
        let mut drawn = SETTINGS.iter().fold(Settings::default(), |all, setting| {
            let mut draw = Draw {
                rng: stream(seed, setting.name),
                seed,
                family,
                dimensions,
                simplest: setting.simplest,
            };
            let is_drawn = (setting.is_used_in)(family) && (seed > 0 || family != Calm);
            all.with(setting, if is_drawn { (setting.draw)(&mut draw) } else { setting.simplest })
        });
        if (seed, family) != (0, Calm) {
            // A large value must cross a link within a second, and a snapshot must not take a million chunks.
            let bytes = drawn.value_max_bytes;
            if drawn.link_bytes_per_second > 0 {
                drawn.link_bytes_per_second += bytes;
            }
            drawn.batches[Batch::SnapshotBytes as usize] *= bytes.div_ceil(16 << 10) as usize;
            // This scenario's indexes grow large, and its queries must end within their timeout.
            drawn.batches[Batch::Read as usize] *= if family == Levels { 16 } else { 1 };
            return drawn;
        }
        Settings { keys: 3, pause_max: Duration::from_millis(200), checks_liveness: true, ..drawn }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parsed_settings_are_applied() {
        let initial = Settings::of_seed(7, All, Dimensions::of_seed(7, false));
        for setting in SETTINGS {
            let text = format!("{}={}", setting.name, setting.bounds.0);
            let (found, value) = Setting::parse(&text).unwrap();
            let set = initial.with(found, value);
            assert_eq!((setting.get)(&set), value, "{}", setting.name);
            let (simplest, value) =
                Setting::parse(&format!("{}={}", setting.name, setting.simplest))
                    .unwrap_or_else(|problem| panic!("{problem}"));
            assert_eq!(initial.with_simplest(setting), initial.with(simplest, value));
        }
        let mut changed = initial.with_simplest(Setting::parse("keys=1").unwrap().0);
        changed.replication = 6;
        let names: Vec<&str> = changed.diff(&initial).map(|(one, _)| one.name).collect();
        assert_eq!(names, ["replication", "keys"]);
    }

    #[test]
    fn invalid_settings_list_the_valid_choices() {
        assert!(Setting::parse("copies=3").unwrap_err().contains("keys"));
        assert!(Setting::parse("keys").unwrap_err().contains("1 to 1000"));
        assert!(Setting::parse("keys=0").is_err());
    }
}
