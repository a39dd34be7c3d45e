//! Converts configuration directories and YAML, TOML or JSON files to keys and back, and renders
//! templates and environment variables from keys.
//!
//! Steps, which apply the keys, are implemented in `quorate_client::config`.

mod document;
mod location;
mod secret_copies;
mod source;
mod template;
mod unsafe_variables;
mod variables;

pub use document::{BundleError, flatten, nest};
pub use source::{Bundle, SourceError, read_bundle};
pub use template::{Rendering, TemplateError, render};
pub use unsafe_variables::is_unsafe_variable;
pub use variables::{VariableError, variables};
