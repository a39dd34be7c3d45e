//! Whole clusters in one thread: the real storage, consensus, eventual path and gateways, on
//! simulated clock, randomness, network and disks. One seed decides the cluster, what clients do,
//! what is done to nodes, and when; so a number replays a run.
//!
//! Start at [`Plan::of`] (what a seed decides) and [`run`] (plays it). `world` has the nodes (`node` starts one),
//! `faults` what befalls them, `work` the clients, `final_checks` what must be so once all is whole,
//! `history` the recording and its judge, `trace` what happened, in words and as one hash;
//! `shrink` makes a plan that fails smaller.
//!
//! Not here: sockets and processes (`quorate-lab` has those), and arguments (the command line).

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
