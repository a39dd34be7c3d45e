//! The configuration of a cluster and its clients: numeric settings that a seed chooses, each of which can be
//! overridden by name.
//!
//! Faults and the numbers of nodes and clients are in `plan`.

use std::time::Duration;

use quorate_storage::disk::sim::SeededRng;

/// The configuration of nodes and clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Number of primaries per range.
    pub replication: u32,
    /// Amount of data that the engine buffers in memory before it flushes.
    pub memory_bytes: usize,
    /// Maximum time between engine flushes.
    pub flush_interval: Duration,
    /// Size of a WAL segment.
    pub segment_bytes: u64,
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
    /// Whether the cluster starts at the previous cluster version, and is upgraded during the run.
    pub upgrades: bool,
    /// Whether range leaders are interrupted often and briefly.
    pub flaps: bool,
    /// Whether eventual requests take the Dynamo path on healthy ranges too.
    pub forces_fallback: bool,
}

/// A named numeric accessor for one field of [`Settings`].
pub struct Setting {
    /// The setting's name on the command line.
    pub name: &'static str,
    /// The inclusive range of valid values.
    bounds: (u64, u64),
    /// The simplest value, which a reader of a trace can ignore.
    simplest: u64,
    get: fn(&Settings) -> u64,
    set: fn(&mut Settings, u64),
}

/// A setting from its name, its unit and field, and its minimum, maximum and simplest value.
macro_rules! setting {
    ($name:literal, flag $field:ident) => {
        setting!($name, flag $field, 0, 1, 0)
    };
    ($name:literal, $unit:ident $field:ident, $min:expr, $max:expr, $simplest:expr) => {
        Setting {
            name: $name,
            bounds: ($min, $max),
            simplest: $simplest,
            get: |settings| setting!(@get $unit settings.$field) as u64,
            set: |settings, value| settings.$field = setting!(@set $unit value),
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

/// All settings that can be overridden.
pub const SETTINGS: &[Setting] = &[
    setting!("replication", number replication, 3, 7, 3),
    setting!("memory-bytes", number memory_bytes, 4 << 10, 1 << 30, 256 << 10),
    setting!("flush-millis", millis flush_interval, 10, 60_000, 300),
    setting!("segment-bytes", number segment_bytes, 64 << 10, 1 << 30, 1 << 20),
    setting!("sync-micros", micros sync_latency, 0, 10_000_000, 100),
    setting!("purge-entries", number purge_entries, 1, 1 << 30, 400),
    setting!("kept-entries", number kept_entries, 0, 1 << 30, 133),
    setting!("absorb-keys", number absorb_keys_max, 1, 1 << 20, 64),
    setting!("small-watch-buffers", flag has_small_watch_buffers),
    setting!("closes-at-once", flag closes_at_once),
    setting!("pause-millis", millis pause_max, 1, 60_000, 400),
    setting!("keys", number keys, 1, 1_000, 1),
    setting!("ranges", number ranges, 1, 64, 1),
    setting!("regions", flag has_regions),
    setting!("lease-bound-millis", number lease_bound_ms, 0, 500, 0),
    setting!("clock-error-millis", number clock_error_ms, 0, 60_000, 0),
    setting!("split-bytes", number split_bytes, 0, 1 << 30, 0),
    setting!("value-bytes", number value_max_bytes, 64, 16 << 20, 64),
    setting!("liveness", flag checks_liveness),
    setting!("busy", flag stays_busy),
    setting!("rolling-restart", flag restarts_nodes),
    setting!("idle-fault", flag interrupts_idle_cluster),
    setting!("refused-connections", flag refuses_connections),
    setting!("redelivery", flag redelivers_after_restart),
    setting!("late-attempts", flag holds_attempts),
    setting!("lost-responses", flag loses_responses),
    setting!("client-clocks", flag has_wrong_client_clocks),
    setting!("upgrade", flag upgrades),
    setting!("flapping", flag flaps),
    setting!("fallback", flag forces_fallback),
];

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

    /// Chooses random settings. The caller has already chosen the pause, flush interval and range count.
    pub(crate) fn random(
        rng: &mut SeededRng,
        pause_max: Duration,
        flush_interval: Duration,
        ranges: u64,
    ) -> Settings {
        let mut one_of = |choices: &[u64]| choices[rng.below(choices.len() as u64) as usize];
        let purge_entries = one_of(&[20, 50, 400]);
        Settings {
            replication: one_of(&[3, 3, 3, 5]) as u32,
            memory_bytes: one_of(&[16 << 10, 32 << 10, 256 << 10]) as usize,
            segment_bytes: one_of(&[64 << 10, 128 << 10, 1 << 20]),
            sync_latency: Duration::from_micros(one_of(&[100, 300, 2_000])),
            purge_entries,
            kept_entries: purge_entries / 3,
            absorb_keys_max: one_of(&[1, 2, 8, 64]) as usize,
            has_small_watch_buffers: purge_entries < 400,
            closes_at_once: rng.percent(30),
            pause_max,
            keys: KEYS,
            ranges,
            flush_interval,
            has_regions: false,
            lease_bound_ms: 0,
            clock_error_ms: 0,
            split_bytes: 0,
            value_max_bytes: 64,
            checks_liveness: false,
            stays_busy: false,
            restarts_nodes: false,
            interrupts_idle_cluster: false,
            refuses_connections: false,
            redelivers_after_restart: false,
            holds_attempts: false,
            loses_responses: false,
            has_wrong_client_clocks: false,
            upgrades: false,
            flaps: false,
            forces_fallback: false,
        }
    }
}

/// Default number of keys in use at a time.
const KEYS: i64 = 3;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parsed_settings_are_applied() {
        let initial = Settings::random(
            &mut SeededRng::new(7),
            Duration::from_millis(20),
            Duration::from_secs(5),
            1,
        );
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
        changed.replication = 7;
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
