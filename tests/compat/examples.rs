//! The client examples of release 2, unchanged. They only have to compile. Those of later releases use the
//! same items.

#![allow(dead_code, reason = "compiled, but never called")]

#[rustfmt::skip]
#[path = "release-2/examples/cache.rs"]
mod cache;
#[rustfmt::skip]
#[path = "release-2/examples/configuration.rs"]
mod configuration;
#[rustfmt::skip]
#[path = "release-2/examples/devices.rs"]
mod devices;
#[rustfmt::skip]
#[path = "release-2/examples/leases.rs"]
mod leases;
#[rustfmt::skip]
#[path = "release-2/examples/merge.rs"]
mod merge;
#[rustfmt::skip]
#[path = "release-2/examples/sessions.rs"]
mod sessions;
#[rustfmt::skip]
#[path = "release-2/examples/watchers/main.rs"]
mod watchers;
