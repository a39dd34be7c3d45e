//! The lab: runs a cluster of real server processes, injects faults, records the clients' calls, and
//! checks the history.
//!
//! [`run`] executes one [`Plan`], from starting the nodes to writing the report. A workload of
//! `quorate-workloads` defines the clients' operations, a nemesis injects faults, and [`hosts`] provide the nodes'
//! network. The checkers are in `quorate-jepsen`, which does not depend on this crate.

mod adapter_check;
pub mod application;
mod certificates;
mod check;
mod cluster;
pub mod compare;
mod counterexample;
mod disk;
mod error;
mod evidence;
mod foreign;
mod harness;
pub mod hosts;
mod logs;
pub mod matrix;
pub mod nemesis;
mod node;
mod page;
mod plan;
pub mod ports;
pub mod process;
mod receipts;
mod record;
mod recovery;
mod regions;
mod results;
mod run;
mod schedule;
pub mod versions;
mod workload;

pub use adapter_check::{AdapterCheck, StepFailure};
pub use error::LabError;
pub use foreign::{ForeignStore, Manifest};
pub use hosts::HostsKind;
pub use matrix::{Cell, Matrix};
pub use nemesis::{FaultTiming, Nemesis, TimeRange};
pub use plan::{Plan, PlanOptions, shell_argument};
pub use results::{Outcome, Results};
pub use run::run;
pub use schedule::Schedule;
pub use workload::WorkloadKind;
