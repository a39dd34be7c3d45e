//! The parts of requests and responses that all operations share: validation, consistency levels, deadlines,
//! admission, tokens, request IDs, errors and receipts. Nothing here accesses a range.

pub mod admission;
pub(crate) mod budget;
pub mod consistency;
pub mod context;
pub mod deadline;
pub(crate) mod digest;
pub mod errors;
pub mod fields;
pub mod gate;
pub mod handler;
pub mod interruption;
pub mod key;
pub(crate) mod ladder;
pub(crate) mod lease;
pub(crate) mod list_limit;
pub(crate) mod opaque;
pub(crate) mod page_token;
pub(crate) mod put_expiry;
pub(crate) mod receipt;
pub mod request_ids;
pub mod response;
pub mod schema;
pub mod secret_cipher;
pub mod secret_marks;
pub(crate) mod session_keys;
pub(crate) mod session_lineage;
pub(crate) mod session_token;
pub mod validate;
