//! Deterministic simulation of whole clusters in one thread. It runs the real storage, consensus, eventual
//! store and gateways on a simulated clock, RNG, network and disks. One seed determines the cluster, the
//! client operations, the faults and their timing, so a seed replays a run.
//!
//! Start at [`Plan::of`], which derives a plan from a seed, and [`run`], which executes it. `world` holds the
//! nodes (`node` starts one), `faults` injects faults, `work` has the clients, and `final_checks` checks the
//! healed cluster. `history` records and checks operations, `trace` records events as text and as one hash,
//! and `shrink` minimizes a failing plan.
//!
//! Real sockets and processes are in `quorate-lab`, and argument parsing is in the command line.

mod ask;
mod faults;
mod final_checks;
mod history;
mod invariants;
mod message;
mod node;
mod plan;
mod regions;
mod run;
mod run_thread;
mod settings;
mod shrink;
mod story;
mod story_commands;
mod summary;
mod topology;
mod trace;
mod work;
mod world;

pub use faults::{Cutting, Fault, Part, Planned};
pub use history::Found;
pub use node::{EPOCH, NodeSettings, Process, id_of};
pub use plan::{Chosen, Family, Options, Plan};
pub use run::{Outcome, Running, Spent, run};
pub use run_thread::{apart, hear_panics, heard_panics, seeded_runtime};
pub use settings::{SETTINGS, Setting, Settings};
pub use shrink::{Budget, Class, Shrunk, shrink};
pub use story::{STORIES, Story, play};
pub use work::Work;
