//! The lattice of consistency models, and the anomalies that rule out each model.
//!
//! Based on Elle's graph (`consistency_model.clj`), limited to commonly used models. Ruling out a model
//! also rules out all stronger ones.

use super::graph::Assumption;

/// A model: its name, the order that it guarantees, and the weaker models that it implies.
struct Consistency {
    name: &'static str,
    assumption: Assumption,
    implies: &'static [&'static str],
}

const fn model(
    name: &'static str,
    assumption: Assumption,
    implies: &'static [&'static str],
) -> Consistency {
    Consistency { name, assumption, implies }
}

const MODELS: [Consistency; 17] = [
    model("read-uncommitted", Assumption::Values, &[]),
    model("read-committed", Assumption::Values, &["read-uncommitted"]),
    model("read-atomic", Assumption::Values, &["monotonic-atomic-view"]),
    model("monotonic-atomic-view", Assumption::Values, &["read-committed"]),
    model("cursor-stability", Assumption::Values, &["read-committed"]),
    model("consistent-view", Assumption::Values, &["cursor-stability", "read-atomic"]),
    model("repeatable-read", Assumption::Values, &["cursor-stability"]),
    model("snapshot-isolation", Assumption::Values, &["consistent-view"]),
    model("serializable", Assumption::Values, &["snapshot-isolation", "repeatable-read"]),
    model("strong-session-read-uncommitted", Assumption::Session, &["read-uncommitted"]),
    model(
        "strong-session-read-committed",
        Assumption::Session,
        &["read-committed", "strong-session-read-uncommitted"],
    ),
    model(
        "strong-session-snapshot-isolation",
        Assumption::Session,
        &["snapshot-isolation", "strong-session-read-committed"],
    ),
    model(
        "strong-session-serializable",
        Assumption::Session,
        &["serializable", "strong-session-snapshot-isolation"],
    ),
    model("strong-read-uncommitted", Assumption::Realtime, &["strong-session-read-uncommitted"]),
    model(
        "strong-read-committed",
        Assumption::Realtime,
        &["strong-session-read-committed", "strong-read-uncommitted"],
    ),
    model(
        "strong-snapshot-isolation",
        Assumption::Realtime,
        &["strong-session-snapshot-isolation", "strong-read-committed"],
    ),
    model(
        STRICT,
        Assumption::Realtime,
        &["strong-session-serializable", "strong-snapshot-isolation"],
    ),
];

/// The strongest model, which is also the default.
pub const STRICT: &str = "strict-serializable";

/// Alternative names for models.
const ALIASES: [(&str, &str); 5] = [
    ("strong-serializable", STRICT),
    ("PL-1", "read-uncommitted"),
    ("PL-2", "read-committed"),
    ("PL-2.99", "repeatable-read"),
    ("PL-3", "serializable"),
];

/// The weakest models that an anomaly rules out.
const RULED_OUT: [(&str, &[&str]); 25] = [
    ("G0", &["read-uncommitted"]),
    ("duplicate-elements", &["read-uncommitted"]),
    ("cyclic-versions", &["read-uncommitted"]),
    ("garbage-read", &["read-uncommitted"]),
    ("incompatible-order", &["read-committed"]),
    ("dirty-update", &["read-committed"]),
    ("G1a", &["read-committed"]),
    ("G1b", &["read-committed"]),
    ("G1c", &["read-committed"]),
    ("internal", &["read-atomic", "repeatable-read"]),
    ("future-read", &["read-uncommitted"]),
    ("lost-update", &["cursor-stability"]),
    ("G-single", &["consistent-view", "repeatable-read"]),
    ("G-nonadjacent", &["snapshot-isolation", "repeatable-read"]),
    ("G2-item", &["repeatable-read"]),
    ("G0-process", &["strong-session-read-uncommitted"]),
    ("G1c-process", &["strong-session-read-committed"]),
    ("G-single-process", &["strong-session-snapshot-isolation"]),
    ("G-nonadjacent-process", &["strong-session-snapshot-isolation"]),
    ("G2-item-process", &["strong-session-serializable"]),
    ("G0-realtime", &["strong-read-uncommitted"]),
    ("G1c-realtime", &["strong-read-committed"]),
    ("G-single-realtime", &["strong-snapshot-isolation"]),
    ("G-nonadjacent-realtime", &["strong-snapshot-isolation"]),
    ("G2-item-realtime", &[STRICT]),
];

/// More anomalies that depend on process or real-time order, with the models that they rule out.
const RULED_OUT_BY_ORDER: [(&str, &[&str]); 2] = [
    ("cyclic-versions-process", &["strong-session-read-uncommitted"]),
    ("cyclic-versions-realtime", &["strong-read-uncommitted"]),
];

fn find(name: &str) -> Option<&'static Consistency> {
    MODELS.iter().find(|model| model.name == name)
}

/// Resolves a model's name or alias to its canonical name.
///
/// # Errors
///
/// The name is unknown. The message lists all models.
pub fn parse(name: &str) -> Result<&'static str, String> {
    let alias = ALIASES.iter().find(|(alias, _)| *alias == name);
    let name = alias.map_or(name, |(_, name)| name);
    find(name).map(|model| model.name).ok_or_else(|| {
        let names: Vec<&str> = MODELS.iter().map(|model| model.name).collect();
        format!("unknown consistency model `{name}`; expected one of: {}", names.join(", "))
    })
}

/// The order that a model guarantees between transactions that have no data dependency.
pub fn assumption(model: &str) -> Assumption {
    find(model).map_or(Assumption::Realtime, |model| model.assumption)
}

/// Whether a read may return writes that never commit.
pub fn allows_dirty_reads(model: &str) -> bool {
    !implies(model, "read-committed")
}

/// Whether `strong` implies `weak`.
pub fn implies(strong: &str, weak: &str) -> bool {
    strong == weak
        || find(strong).is_some_and(|model| model.implies.iter().any(|next| implies(next, weak)))
}

/// The weakest models that the anomalies rule out. None of them implies another.
pub fn ruled_out<'a>(anomalies: impl Iterator<Item = &'a str>) -> Vec<&'static str> {
    let known = || RULED_OUT.iter().chain(&RULED_OUT_BY_ORDER);
    let mut models: Vec<&'static str> = anomalies
        .filter_map(|anomaly| known().find(|(name, _)| *name == anomaly))
        .flat_map(|(_, models)| models.iter().copied())
        .collect();
    models.sort_unstable();
    models.dedup();
    let all = models.clone();
    models.retain(|model| {
        let weaker = |other: &&str| other != model && implies(model, other);
        !all.iter().any(weaker)
    });
    models
}
