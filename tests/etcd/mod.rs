//! Tests Quorate's etcd v3 API by sending the same requests to a real etcd and comparing responses.
//!
//! The ignored tests need the etcd binaries, in PATH or named by `$QUORATE_ETCD`, `$QUORATE_ETCDCTL`
//! and `$QUORATE_ETCDUTL`. docs/reference/etcd.md lists the intentional differences.

mod auth;
mod clients;
mod commands;
#[cfg(target_os = "linux")]
mod defragment;
mod differential;
mod generate;
mod json;
mod large;
mod limits;
mod live_watch;
mod locks;
mod partitions;
mod send;
pub mod servers;
mod service;
mod snapshots;
mod streamed;
