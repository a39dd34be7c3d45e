//! Transaction checkers: infer dependencies from reads and writes, and find isolation anomalies.
//!
//! [`list_append`](ListAppend) and [`register`](RwRegister) infer each key's version order from the
//! values. `graph` holds the resulting dependencies, `cycles` finds cycles in them, and `lattice`
//! determines which consistency models those rule out. (Kingsbury and Alvaro, "Elle: Inferring
//! Isolation Anomalies from Experimental Observations", 2020.)
//!
//! Inference explains violations, but can miss some. A history is valid only if `witness` then finds a version
//! order that satisfies the model.

mod components;
mod cycles;
mod graph;
mod lattice;
mod list_append;
mod list_versions;
mod observations;
mod polygraph;
mod register;
mod register_order;
mod store;
mod verdict;
mod witness;

pub use lattice::{STRICT, parse as parse_consistency};
pub use list_append::ListAppend;
pub use register::RwRegister;
