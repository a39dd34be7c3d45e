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

/// All settings that can be overridden.
pub const SETTINGS: &[Setting] = &[
    Setting {
        name: "replication",
        bounds: (3, 7),
        simplest: 3,
        get: |settings| u64::from(settings.replication),
        set: |settings, value| settings.replication = value as u32,
    },
    Setting {
        name: "memory-bytes",
        bounds: (4 << 10, 1 << 30),
        simplest: 256 << 10,
        get: |settings| settings.memory_bytes as u64,
        set: |settings, value| settings.memory_bytes = value as usize,
    },
    Setting {
        name: "flush-millis",
        bounds: (10, 60_000),
        simplest: 300,
        get: |settings| settings.flush_interval.as_millis() as u64,
        set: |settings, value| settings.flush_interval = Duration::from_millis(value),
    },
    Setting {
        name: "segment-bytes",
        bounds: (64 << 10, 1 << 30),
        simplest: 1 << 20,
        get: |settings| settings.segment_bytes,
        set: |settings, value| settings.segment_bytes = value,
    },
    Setting {
        name: "sync-micros",
        bounds: (0, 10_000_000),
        simplest: 100,
        get: |settings| settings.sync_latency.as_micros() as u64,
        set: |settings, value| settings.sync_latency = Duration::from_micros(value),
    },
    Setting {
        name: "purge-entries",
        bounds: (1, 1 << 30),
        simplest: 400,
        get: |settings| settings.purge_entries,
        set: |settings, value| settings.purge_entries = value,
    },
    Setting {
        name: "kept-entries",
        bounds: (0, 1 << 30),
        simplest: 133,
        get: |settings| settings.kept_entries,
        set: |settings, value| settings.kept_entries = value,
    },
    Setting {
        name: "absorb-keys",
        bounds: (1, 1 << 20),
        simplest: 64,
        get: |settings| settings.absorb_keys_max as u64,
        set: |settings, value| settings.absorb_keys_max = value as usize,
    },
    Setting {
        name: "small-watch-buffers",
        bounds: (0, 1),
        simplest: 0,
        get: |settings| u64::from(settings.has_small_watch_buffers),
        set: |settings, value| settings.has_small_watch_buffers = value == 1,
    },
    Setting {
        name: "closes-at-once",
        bounds: (0, 1),
        simplest: 0,
        get: |settings| u64::from(settings.closes_at_once),
        set: |settings, value| settings.closes_at_once = value == 1,
    },
    Setting {
        name: "pause-millis",
        bounds: (1, 60_000),
        simplest: 400,
        get: |settings| settings.pause_max.as_millis() as u64,
        set: |settings, value| settings.pause_max = Duration::from_millis(value),
    },
    Setting {
        name: "keys",
        bounds: (1, 1_000),
        simplest: 1,
        get: |settings| settings.keys as u64,
        set: |settings, value| settings.keys = value as i64,
    },
    Setting {
        name: "ranges",
        bounds: (1, 64),
        simplest: 1,
        get: |settings| settings.ranges,
        set: |settings, value| settings.ranges = value,
    },
    Setting {
        name: "regions",
        bounds: (0, 1),
        simplest: 0,
        get: |settings| u64::from(settings.has_regions),
        set: |settings, value| settings.has_regions = value == 1,
    },
    Setting {
        name: "lease-bound-millis",
        bounds: (0, 500),
        simplest: 0,
        get: |settings| settings.lease_bound_ms,
        set: |settings, value| settings.lease_bound_ms = value,
    },
    Setting {
        name: "clock-error-millis",
        bounds: (0, 60_000),
        simplest: 0,
        get: |settings| settings.clock_error_ms,
        set: |settings, value| settings.clock_error_ms = value,
    },
    Setting {
        name: "split-bytes",
        bounds: (0, 1 << 30),
        simplest: 0,
        get: |settings| settings.split_bytes,
        set: |settings, value| settings.split_bytes = value,
    },
    Setting {
        name: "value-bytes",
        bounds: (64, 16 << 20),
        simplest: 64,
        get: |settings| settings.value_max_bytes,
        set: |settings, value| settings.value_max_bytes = value,
    },
    Setting {
        name: "liveness",
        bounds: (0, 1),
        simplest: 0,
        get: |settings| u64::from(settings.checks_liveness),
        set: |settings, value| settings.checks_liveness = value == 1,
    },
    Setting {
        name: "busy",
        bounds: (0, 1),
        simplest: 0,
        get: |settings| u64::from(settings.stays_busy),
        set: |settings, value| settings.stays_busy = value == 1,
    },
    Setting {
        name: "rolling-restart",
        bounds: (0, 1),
        simplest: 0,
        get: |settings| u64::from(settings.restarts_nodes),
        set: |settings, value| settings.restarts_nodes = value == 1,
    },
    Setting {
        name: "idle-fault",
        bounds: (0, 1),
        simplest: 0,
        get: |settings| u64::from(settings.interrupts_idle_cluster),
        set: |settings, value| settings.interrupts_idle_cluster = value == 1,
    },
    Setting {
        name: "refused-connections",
        bounds: (0, 1),
        simplest: 0,
        get: |settings| u64::from(settings.refuses_connections),
        set: |settings, value| settings.refuses_connections = value == 1,
    },
    Setting {
        name: "redelivery",
        bounds: (0, 1),
        simplest: 0,
        get: |settings| u64::from(settings.redelivers_after_restart),
        set: |settings, value| settings.redelivers_after_restart = value == 1,
    },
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
        let mut changed = initial.with_simplest(&SETTINGS[10]);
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
