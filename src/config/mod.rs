//! Converts configuration directories and YAML, TOML or JSON files to keys, and back.
//!
//! Steps, which apply the keys, are implemented in `quorate_client::config`.

mod document;
mod source;
mod template;
mod variables;

pub use document::{BundleError, flatten, nest};
pub use quorate_documents::{LineChange, line_changes};
pub use source::{Bundle, SourceError, read_bundle};
pub use template::{TemplateError, render};
pub use variables::{VariableError, variables};
