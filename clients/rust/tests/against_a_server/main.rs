//! Tests of the client against servers with scripted faults. They are real gRPC servers in this process
//! that store data in a map and deduplicate writes by request ID, as a range does.
#![allow(clippy::unwrap_used)]

mod admin;
mod balancer;
mod clock_skew;
mod cluster;
mod connections;
mod detours;
mod frozen;
mod leases;
mod merges;
mod operations;
mod overload;
mod pipelines;
mod retries;
mod routing;
mod standby;
mod updates;
mod watches;
