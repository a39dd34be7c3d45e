//! Scripted tests of eventual and strong writes to the same keys, on five nodes that can be partitioned,
//! killed and powered off. Random faults are the simulator's job (`quorate simulate --work mixed`).

mod backpressure;
mod contexts;
mod convergence;
mod expiry;
mod ladders;
mod leases;
mod redelivery;
mod regressions;
mod requests;
mod retirement;
mod run;
mod scans;
mod scenarios;
mod world;
