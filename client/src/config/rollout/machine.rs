//! The state machine of a rollout. No I/O.
//!
//! A report outlives its process until the lease expires, so its presence does not prove health. Each stage
//! therefore ends with a check, in which instances echo a new round number. The next stage selects only
//! instances that did, which leaves out those that are partitioned.

use std::collections::BTreeSet;
use std::time::Duration;

use super::{Instances, Rollout, RolloutState};

/// Maximum time that a check waits for instances that are not selected yet.
const CANDIDATE_TIMEOUT: Duration = Duration::from_secs(15);

/// Returns the next record of a running rollout, or `None` to wait. `elapsed` is the time for which the
/// record is known to have been unchanged.
pub(super) fn advance(
    rollout: &Rollout,
    instances: &Instances,
    elapsed: Duration,
) -> Option<Rollout> {
    let mut lagging = None;
    for name in &rollout.selected {
        match instances.get(name) {
            None => return Some(rollout.rolled_back(format!("instance {name} disappeared"))),
            Some(report) if report.rollout == rollout.id && !report.healthy => {
                return Some(
                    rollout.rolled_back(format!("instance {name} failed: {}", report.detail)),
                );
            }
            Some(report) if report.rollout != rollout.id || report.round != rollout.round => {
                lagging = Some(name)
            }
            Some(_) => {}
        }
    }
    if let Some(name) = lagging {
        return time_out(
            rollout,
            elapsed,
            &format!("instance {name} did not respond"),
        );
    }
    match rollout.state {
        RolloutState::Checking => start_next_stage(rollout, instances, elapsed),
        RolloutState::Updating => Some(Rollout {
            state: RolloutState::Baking,
            ..rollout.clone()
        }),
        RolloutState::Baking if elapsed >= Duration::from_millis(rollout.bake_ms) => {
            Some(Rollout {
                state: RolloutState::Checking,
                round: rollout.round.wrapping_add(1),
                ..rollout.clone()
            })
        }
        RolloutState::Baking | RolloutState::Completed | RolloutState::RolledBack => None,
    }
}

fn time_out(rollout: &Rollout, elapsed: Duration, problem: &str) -> Option<Rollout> {
    let timeout = Duration::from_millis(rollout.stage_timeout_ms);
    (elapsed >= timeout).then(|| rollout.rolled_back(format!("{problem} within {timeout:?}")))
}

/// Starts the next stage that adds an instance, or completes the rollout if there is none.
fn start_next_stage(
    rollout: &Rollout,
    instances: &Instances,
    elapsed: Duration,
) -> Option<Rollout> {
    let mut alive: Vec<_> = instances
        .iter()
        .filter(|(_, report)| report.round == rollout.round)
        .collect();
    if alive.is_empty() {
        return time_out(rollout, elapsed, "no instance responded");
    }
    if alive.len() < instances.len()
        && elapsed < CANDIDATE_TIMEOUT
        && rollout.stage < rollout.stages.len()
    {
        return None;
    }
    let mut sizes = rollout
        .stages
        .iter()
        .map(|stage| stage.size(alive.len()))
        .zip(1..)
        .skip(rollout.stage);
    let Some((size, stage)) = sizes.find(|(size, _)| *size > rollout.selected.len()) else {
        return Some(rollout.completed());
    };
    // Unhealthy instances come last: their failure would prove little about the new version.
    let selected: BTreeSet<_> = rollout.selected.iter().collect();
    alive.sort_by_key(|(name, report)| (!selected.contains(name), !report.healthy));
    let selected = alive
        .into_iter()
        .take(size)
        .map(|(name, _)| name.clone())
        .collect();
    Some(Rollout {
        state: RolloutState::Updating,
        stage,
        selected,
        ..rollout.clone()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::InstanceReport;

    /// Runs a rollout on instances named `00`, `01` and so on, in ticks of one second. `fault` may change
    /// their reports. Returns the size of each stage, and the outcome.
    fn run(count: usize, fault: impl Fn(&Rollout, &mut Instances)) -> String {
        let stages = ["1", "10%", "100%"]
            .map(|stage| stage.parse().unwrap())
            .to_vec();
        let mut rollout = Rollout {
            id: 7,
            round: 1,
            step: 2,
            stages,
            bake_ms: 5000,
            stage_timeout_ms: 60_000,
            ..Rollout::default()
        };
        let mut sizes = Vec::new();
        while rollout.is_running() {
            let report = |name: String| {
                let id = if rollout.selected.contains(&name) {
                    rollout.id
                } else {
                    0
                };
                (
                    name,
                    InstanceReport {
                        rollout: id,
                        round: rollout.round,
                        healthy: true,
                        ..InstanceReport::default()
                    },
                )
            };
            let mut instances = (0..count)
                .map(|index| report(format!("{index:02}")))
                .collect();
            fault(&rollout, &mut instances);
            let at = |seconds| {
                Some((
                    advance(&rollout, &instances, Duration::from_secs(seconds))?,
                    seconds,
                ))
            };
            let (next, seconds) = (0..=60).find_map(at).expect("every state has a timeout");
            assert!(next.state != RolloutState::Checking || seconds == 5);
            if next.state == RolloutState::Updating {
                assert!(
                    rollout
                        .selected
                        .iter()
                        .all(|name| next.selected.contains(name))
                );
                sizes.push(next.selected.len());
            }
            rollout = next;
        }
        assert!(rollout.selected.is_empty());
        format!("{sizes:?} {rollout}")
    }

    #[test]
    fn stages_grow_and_skip_silent_instances() {
        assert_eq!(run(50, |_, _| ()), "[1, 5, 50] completed as step 2");
        assert_eq!(run(3, |_, _| ()), "[1, 3] completed as step 2");
        assert_eq!(
            run(50, |_, all| all.get_mut("00").unwrap().round = 0),
            "[1, 5, 49] completed as step 2"
        );
        assert_eq!(
            run(0, |_, _| ()),
            "[] rolled back in stage 0 of 3: no instance responded within 60s"
        );
    }

    #[test]
    fn only_failures_of_updated_instances_roll_back() {
        let unhealthy = run(50, |_, all| all.get_mut("00").unwrap().healthy = false);
        assert_eq!(
            unhealthy,
            "[1, 5, 50] rolled back in stage 3 of 3: instance 00 failed: "
        );
        let without = |gone: &str| {
            run(50, |rollout, all| {
                all.retain(|name, _| rollout.stage < 2 || name != gone)
            })
        };
        assert_eq!(
            without("00"),
            "[1, 5] rolled back in stage 2 of 3: instance 00 disappeared"
        );
        assert_eq!(without("49"), "[1, 5, 49] completed as step 2");
    }

    #[test]
    fn the_last_report_of_a_dead_instance_does_not_pass_a_stage() {
        let frozen = run(50, |_, all| all.get_mut("00").unwrap().round = 1);
        assert_eq!(
            frozen,
            "[1] rolled back in stage 1 of 3: instance 00 did not respond within 60s"
        );
    }
}
