//! Deterministic simulation of whole clusters in one thread. It runs the real storage, consensus, eventual
//! store and gateways on a simulated clock, RNG, network and disks. One seed determines the cluster, the
//! client operations, the faults and their timing, so a seed replays a run.
//!
//! Start at [`Plan::from_seed`], which derives a plan from a seed, and [`run`], which executes it. `world`
//! runs a [`Cluster`] (`node` starts one node), `faults` injects faults, `workload` has the clients, most of which
//! run `quorate-workloads` through the client library and a `load_balancer`.
//! `liveness` and `final_checks` check the cluster during and after faults. `receipts` compares every response
//! with the `ground_truth`. `history` records and checks operations, `trace` records events
//! as text and as one hash, and `shrink` minimizes a failing plan. `levels` is a scenario with its own
//! workload and faults, whose clients use the real client library over `client_network`. So is `accidents`.
//!
//! Real sockets and processes are in `quorate-lab`, and argument parsing is in the command line.

mod accidents;
mod client_faults;
mod client_network;
mod cluster;
mod concurrent_faults;
mod disk_faults;
mod draws;
mod exemptions;
mod faults;
mod final_checks;
mod flapping;
mod ground_truth;
mod history;
mod idle_faults;
mod invariants;
mod known_failures;
mod lasting_faults;
mod levels;
mod liveness;
mod load_balancer;
mod message;
mod milestones;
mod model;
mod node;
mod obligations;
mod overload;
mod path_races;
mod plan;
mod receipts;
mod regions;
#[cfg(test)]
mod regressions;
mod replication;
mod request;
mod run;
mod run_thread;
mod schedule;
mod settings;
mod shrink;
mod situations;
mod story;
mod story_changes;
mod story_commands;
mod sudden_requests;
mod summary;
mod topology;
mod trace;
mod violation;
mod workload;
mod world;
mod wrong_clocks;

pub use client_network::{ClientNetwork, WAN_PREFIX};
pub use cluster::{Cluster, wait_until};
pub use exemptions::{Exemption, ExemptionCounts};
pub use faults::{Fault, Interruption, Part, ScheduledFault};
pub use flapping::Flap;
pub use known_failures::{KNOWN_FAILURES, KnownFailure, KnownViolation};
pub use node::{EPOCH, NodeOptions, NodeSettings, Process, node_id, node_index};
pub use plan::{Family, FaultSelection, Options, Plan};
pub use run::{Outcome, RunHandle, RunStats, run};
pub use run_thread::{record_panics, run_isolated, seeded_runtime, take_panics};
pub use settings::{SETTINGS, Setting, Settings};
pub use shrink::{Budget, FailureClass, ShrinkResult, shrink};
pub use situations::Situations;
pub use story::{STORIES, Story, play};
pub use violation::{Violation, ViolationKind};
pub use workload::Workload;
