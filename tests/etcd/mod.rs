//! etcd's v3 API as Quorate serves it, beside a real etcd: the same sent to both, answers compared.
//!
//! The ignored tests need etcd's programs: in PATH, or named by `$QUORATE_ETCD`, `$QUORATE_ETCDCTL`
//! and `$QUORATE_ETCDUTL`. What differs by intent: docs/ETCD.md.

mod auth;
mod clients;
mod commands;
mod differential;
mod edge;
mod follow;
mod generate;
mod json;
mod large;
mod limits;
mod lines;
mod plain;
mod send;
pub mod servers;
mod snapshots;
mod streamed;
