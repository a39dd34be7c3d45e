//! Tests of the client against servers with scripted faults. They are real gRPC servers in this process
//! that store data in a map and deduplicate writes by request ID, as a range does.
#![allow(clippy::unwrap_used)]

mod admin;
mod clock_skew;
mod cluster;
mod frozen;
mod leases;
mod operations;
mod pipelines;
mod retries;
mod routing;
mod updates;
mod watches;
