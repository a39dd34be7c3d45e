//! The values that describe a request and its effect. The coordinator and `retries` share them.

mod applied;
mod attempt;
mod fallback;
mod removal;
mod session;
mod write;

pub(crate) use self::applied::{AppliedRecord, AppliedWrite};
pub use self::attempt::{AttemptKind, RetryTimes};
pub use self::fallback::Fallback;
pub use self::removal::Removal;
pub use self::session::SessionRequirement;
pub use self::write::{SessionDots, WriteRequest, WriteResult, WriteRung};
