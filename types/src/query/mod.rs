//! What nodes compute from keys and values: expressions, the terms that they give, indexes on them,
//! and summaries of many terms.
//!
//! Indexes on disk hold what these functions gave when a value was written: what one of them gives for
//! a value never changes.

mod expression;
mod index;
pub mod json;
mod summary;
mod term;

pub use expression::{Expression, Row, split_part};
pub use index::{Index, IndexPlace, validate_index_name};
pub use summary::Summary;
pub use term::{Term, TermSpan};
