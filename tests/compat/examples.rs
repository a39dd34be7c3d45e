//! The client examples of release 6, unchanged. They only have to compile.

#![allow(dead_code, reason = "compiled, but never called")]

#[rustfmt::skip]
#[path = "release-6/examples/cache.rs"]
mod cache;
#[rustfmt::skip]
#[path = "release-6/examples/cart.rs"]
mod cart;
#[rustfmt::skip]
#[path = "release-6/examples/configuration.rs"]
mod configuration;
#[rustfmt::skip]
#[path = "release-6/examples/devices.rs"]
mod devices;
#[rustfmt::skip]
#[path = "release-6/examples/leases.rs"]
mod leases;
#[rustfmt::skip]
#[path = "release-6/examples/merge.rs"]
mod merge;
#[rustfmt::skip]
#[path = "release-6/examples/sessions.rs"]
mod sessions;
#[rustfmt::skip]
#[path = "release-6/examples/watchers/main.rs"]
mod watchers;
