//! Tests on clusters of real processes: the command line, crash recovery and client behaviour.
//!
//! The page cache survives a killed process, so these tests check recovery but not fsync. Power loss is
//! tested on the simulated disk.
//!
//! All process tests share this binary, so that they overlap while they wait. The reason of an
//! ignored test selects its tier: `needs TOOL` fails without that tool, `slow` takes long, and
//! `timing` measures latency, so it must run alone (`--test-threads 1`).
#![allow(clippy::unwrap_used, clippy::print_stderr)]

mod browser;
#[path = "../../jepsen/lab/tests/chromium/mod.rs"]
mod chromium;
mod harness;
mod load;
mod proxy;
mod tools;

#[path = "../compat/mod.rs"]
mod compat;
#[path = "../etcd/mod.rs"]
mod etcd;
#[path = "../netns/mod.rs"]
mod netns;

mod audit;
mod backups;
mod batches;
mod clocks;
mod commands;
mod compare;
mod configuration;
mod console;
mod crashes;
mod cuts;
mod differing;
mod disks;
mod documented;
mod eventual;
mod eventual_commands;
mod fail_over;
mod feeds;
mod flags;
mod folders;
mod followers;
mod hostile;
mod jobs;
mod keyspaces;
mod lab;
mod last_known;
mod leases;
mod links;
mod locks;
mod many_watchers;
mod memory;
mod moves;
mod page;
mod python;
mod quotas;
mod reasons;
mod regions;
mod release;
mod replacement;
mod rights;
mod schemas;
mod secure;
mod splits;
mod sql;
mod tentative;
mod trees;
mod uses;
mod watches;
