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
mod cli;
mod dev;
mod files;
mod harness;
mod http;
mod lab_run;
mod load;
mod proxy;
mod tools;

#[path = "../compat/mod.rs"]
mod compat;
#[path = "../etcd/mod.rs"]
mod etcd;
#[path = "../netns/mod.rs"]
mod netns;

mod accidents;
mod atlas;
mod audit;
mod backups;
mod batches;
mod chart;
mod clocks;
mod commands;
mod compare;
mod config_delivery;
mod config_environments;
mod config_instances;
mod configuration;
mod console;
mod copy_and_move;
mod crashes;
mod dev_partitions;
mod dev_test;
mod disks;
mod divergence;
mod doc_examples;
mod error_reasons;
mod eventual;
mod eventual_commands;
mod exactly_once;
mod exit_codes;
mod failover;
mod feeds;
mod file_modes;
mod flags;
mod followers;
mod grpc_guide;
mod hostile;
mod http_api;
mod import_export;
mod jobs;
mod keyspaces;
mod lab;
mod lab_adapters;
mod lab_stores;
mod last_known;
mod leases;
mod links;
mod locks;
mod many_watchers;
mod matrix;
mod memory;
mod monitoring;
mod moves;
mod page;
mod permissions;
mod plain_stubs;
mod planted_bugs;
mod ports;
mod predictions;
mod python;
mod quotas;
mod read_revisions;
mod references;
mod regions;
mod release;
mod replacement;
mod rollouts;
mod schemas;
mod secrets;
mod secure;
mod siblings;
mod splits;
mod sql;
mod startup;
mod tentative;
mod tutorials;
mod use_cases;
mod watches;
