//! Computations over keys and values: expressions, their terms, indexes on them, and aggregates.
//!
//! Indexes on disk store the results of these functions from when a value was written, so the result for a
//! given value must never change.

mod expression;
mod index;
pub mod json;
mod summary;
mod term;

pub use expression::{Expression, Row, split_part};
pub use index::{Index, IndexPlace, validate_index_name};
pub use summary::Summary;
pub use term::{Term, TermSpan};
