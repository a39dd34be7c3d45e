//! The client examples of release 2, unchanged. They only have to compile. Those of release 3 use the
//! same items.

#![allow(dead_code, reason = "compiled, but never called")]

#[path = "release-2/examples/cache.rs"]
mod cache;
#[path = "release-2/examples/configuration.rs"]
mod configuration;
#[path = "release-2/examples/devices.rs"]
mod devices;
#[path = "release-2/examples/leases.rs"]
mod leases;
#[path = "release-2/examples/merge.rs"]
mod merge;
#[path = "release-2/examples/sessions.rs"]
mod sessions;
#[path = "release-2/examples/watchers/main.rs"]
mod watchers;
