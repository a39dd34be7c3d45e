//! JSON Schema validation with bounded time and memory.
//!
//! `structure` and `compiled` limit a schema when it is compiled. [`budget`] limits the validation of values, which
//! `instance` and `pattern` charge to it. Schemas that refer to others by URL are rejected: nothing is fetched.
//! `document` applies a schema to all settings under a prefix together.
//!
//! This is a crate of its own so that the generic code of `jsonschema` is not compiled with the gateway, at the
//! gateway's optimization level. Keep that library's types out of the public API.

pub mod budget;
mod compiled;
mod document;
mod instance;
mod pattern;
mod structure;
mod tree;
mod value;
mod violations;

pub use compiled::Compiled;
pub use document::{DOCUMENT_KEYS_MAX, DOCUMENT_MAX_BYTES, DocumentSchema, Settings, Stack};
pub use value::parse_value;
pub use violations::Violation;
