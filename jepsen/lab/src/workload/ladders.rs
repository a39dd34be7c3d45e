//! Writes new keys and reads them with ladders, which use the strong rung if it responds in time and a
//! weaker one otherwise. Each acknowledged write must be present exactly once at the end, even if its
//! strong attempt was abandoned. Each receipt must name a rung that was really met.

use std::collections::HashSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicI64, Ordering};

use async_trait::async_trait;
use quorate_client::{ReadOptions, Receipt, WriteOptions};
use quorate_jepsen::{Model, Options};
use quorate_types::{Copies, Ladder, Level, Revision};
use serde_json::{Value as Json, json};

use super::Workload;
use super::keys::name;
use crate::caller::{Caller, Invocation, Response, numbers};

const WRITE: &str = "linearizable@200ms > eventual:quorum@150ms > eventual:one";
const READ: &str = "linearizable@200ms > eventual:one";
/// How many of the newest keys are read.
const RECENT_KEYS: usize = 30;
/// Maximum violations to record; more would be redundant.
const VIOLATIONS_MAX: usize = 20;

/// The `ladders` workload.
pub(super) struct Ladders {
    replication: usize,
    newest: AtomicI64,
    /// Keys whose write was acknowledged as linearizable.
    strong: Mutex<HashSet<i64>>,
    violations: Mutex<Vec<String>>,
}

impl Ladders {
    pub(super) fn new(replication: u8) -> Self {
        Self {
            replication: usize::from(replication),
            newest: AtomicI64::new(0),
            strong: Mutex::default(),
            violations: Mutex::default(),
        }
    }

    fn report_violation(&self, message: String) {
        let breaches = self.violations.lock();
        let mut breaches = breaches.expect("lock is not poisoned");
        if breaches.len() < VIOLATIONS_MAX {
            breaches.push(message);
        }
    }

    fn is_strong(&self, key: i64) -> bool {
        let strong = self.strong.lock();
        strong.expect("lock is not poisoned").contains(&key)
    }

    async fn write(&self, caller: &mut Caller) {
        let client = caller.client(50);
        let key = self.newest.fetch_add(1, Ordering::Relaxed) + 1;
        let invocation = Invocation {
            f: "add",
            key: None,
            value: json!(key),
        };
        let ladder = ladder(WRITE);
        let options = WriteOptions {
            ladder: Some(ladder.clone()),
            ..WriteOptions::default()
        };
        let write = caller.call(invocation, async {
            let written = client.put_with(name(key), key.to_string(), options).await?;
            Ok(Response::Done(json!(key), written))
        });
        let Some(written) = write.await else {
            return;
        };
        if let Err(error) = check_receipt(
            &ladder,
            &ReceiptClaims::from_receipt(&written.receipt),
            self.replication,
        ) {
            self.report_violation(format!("invalid receipt for the write of {key}: {error}"));
        }
        let is_strong = written.receipt.level == Some(Level::Linearizable);
        // A write has a revision if and only if it went through the log.
        if is_strong != (written.revision != Revision::default()) {
            let (level, revision) = (written.receipt.level, written.revision);
            self.report_violation(format!(
                "the write of {key} at {level:?} has unexpected revision {revision}"
            ));
        }
        if is_strong {
            let strong = self.strong.lock();
            strong.expect("lock is not poisoned").insert(key);
        }
    }

    /// Reads one key and checks the result here, because the history has only reads of the whole set.
    async fn read(&self, caller: &mut Caller) {
        let client = caller.client(50);
        let newest = self.newest.load(Ordering::Relaxed);
        let offset = caller.random.below(RECENT_KEYS);
        let key = newest - i64::try_from(offset).expect("the offset is below RECENT_KEYS");
        let was_strong = self.is_strong(key);
        let ladder = ladder(READ);
        let options = ReadOptions {
            ladder: Some(ladder.clone()),
            ..ReadOptions::default()
        };
        let Ok(response) = client.get_with(name(key), options).await else {
            return;
        };
        if let Err(error) = check_receipt(
            &ladder,
            &ReceiptClaims::from_receipt(&response.receipt),
            self.replication,
        ) {
            self.report_violation(format!("invalid receipt for a read of {key}: {error}"));
        }
        let values = numbers(&response);
        let must_exist = was_strong && response.receipt.level == Some(Level::Linearizable);
        if (must_exist && values.is_empty()) || values.iter().any(|value| *value != key) {
            let level = response.receipt.level;
            self.report_violation(format!("a read of {key} at {level:?} returned {values:?}"));
        }
    }
}

fn ladder(text: &str) -> Ladder {
    text.parse().expect("the built-in ladders are valid")
}

/// A receipt's claims about a ladder.
struct ReceiptClaims {
    level: Option<Level>,
    rung: u32,
    /// The number of replicas and stand-ins that took part.
    participants: usize,
    /// Whether the receipt explains why the higher rungs failed.
    has_failure_reasons: bool,
}

impl ReceiptClaims {
    fn from_receipt(receipt: &Receipt) -> Self {
        Self {
            level: receipt.level,
            rung: receipt.rung,
            participants: receipt.replicas.len() + receipt.stand_ins.len(),
            has_failure_reasons: !receipt.failed.is_empty(),
        }
    }
}

/// Checks that a receipt's claims are consistent with the ladder.
fn check_receipt(
    ladder: &Ladder,
    claims: &ReceiptClaims,
    replication: usize,
) -> Result<(), String> {
    let index = usize::try_from(claims.rung).unwrap_or(usize::MAX);
    let Some(rung) = ladder.rungs().get(index) else {
        return Err(format!("there is no rung {index}"));
    };
    if claims.level != Some(rung.level) {
        let (level, expected) = (claims.level, rung.level);
        return Err(format!("rung {index} is {expected}, not {level:?}"));
    }
    if index > 0 && !claims.has_failure_reasons {
        return Err(format!(
            "rung {index} was used, but no earlier failure is reported"
        ));
    }
    let participants = claims.participants;
    let needed = match rung.level {
        Level::Eventual { copies, .. } => match copies {
            Copies::One | Copies::Local | Copies::LocalQuorum => 1,
            Copies::Quorum => replication / 2 + 1,
            Copies::All => replication,
            Copies::Count(count) => usize::from(count),
        },
        Level::Linearizable | Level::Bounded(_) | Level::Session | Level::Stale => 0,
    };
    if participants < needed {
        return Err(format!(
            "{participants} nodes took part, but {} needs {needed}",
            rung.level
        ));
    }
    Ok(())
}

#[async_trait]
impl Workload for Ladders {
    /// No retries: a retry could become a second write.
    fn retries(&self) -> bool {
        false
    }

    async fn step(&self, caller: &mut Caller) {
        if caller.random.percent(50) {
            self.write(caller).await;
        } else {
            self.read(caller).await;
        }
    }

    async fn finish(&self, caller: &mut Caller) {
        let client = caller.client(0);
        let invocation = Invocation {
            f: "read",
            key: None,
            value: Json::Null,
        };
        let newest = self.newest.load(Ordering::Relaxed);
        let read = caller.call(invocation, async {
            let mut values = Vec::new();
            for key in 1..=newest {
                let options = ReadOptions {
                    ladder: Some(Level::eventual(Copies::One).into()),
                    ..ReadOptions::default()
                };
                let response = client.get_with(name(key), options).await?;
                values.extend(numbers(&response));
            }
            Ok(Response::Done(json!(values), ()))
        });
        read.await;
    }

    fn breaches(&self) -> Vec<String> {
        let breaches = self.violations.lock();
        breaches.expect("lock is not poisoned").clone()
    }

    fn model(&self) -> (Model, Options) {
        (Model::SetFull, Options::default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claims(rung: u32, level: Level, participants: usize) -> ReceiptClaims {
        ReceiptClaims {
            level: Some(level),
            rung,
            participants,
            has_failure_reasons: rung > 0,
        }
    }

    #[test]
    fn inconsistent_receipts_are_detected() {
        let ladder = ladder(WRITE);
        let quorum = Level::eventual(Copies::Quorum);
        let check = |said: ReceiptClaims| check_receipt(&ladder, &said, 3);
        assert_eq!(check(claims(0, Level::Linearizable, 0)), Ok(()));
        assert_eq!(check(claims(1, quorum, 2)), Ok(()));
        assert!(
            check(claims(1, quorum, 1)).is_err(),
            "one node is not a quorum"
        );
        assert!(check(claims(0, quorum, 3)).is_err(), "another rung's level");
        assert!(check(claims(7, quorum, 3)).is_err(), "no such rung");
        let silent = ReceiptClaims {
            has_failure_reasons: false,
            ..claims(1, quorum, 3)
        };
        assert!(check(silent).is_err(), "no reason");
    }
}
