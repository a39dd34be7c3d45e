//! The parts of requests and responses that all operations share: validation, consistency levels, deadlines,
//! admission, tokens, request IDs, errors and receipts. Nothing here accesses a range.

pub(crate) mod admission;
pub(crate) mod budget;
pub(crate) mod consistency;
pub(crate) mod context;
pub(crate) mod deadline;
pub(crate) mod digest;
pub(crate) mod errors;
pub(crate) mod key;
pub(crate) mod lease;
pub(crate) mod list_limit;
pub(crate) mod opaque;
pub(crate) mod page_token;
pub(crate) mod receipt;
pub(crate) mod request_ids;
pub(crate) mod response;
pub(crate) mod schema;
pub(crate) mod session_lineage;
pub(crate) mod session_token;
pub(crate) mod validate;
