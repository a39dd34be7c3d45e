//! Linearizability: checks that all operations can be ordered, each between its invocation and its
//! return, so that the order is legal for a single copy of the object.
//!
//! [`search`] decides this for any object with a [`Model`]. [`unique`] decides it without a search for
//! registers in which each value is written once. `register`, `kv` and `mutex` convert a history's
//! operations to calls on objects, and `explain` describes a failure.

mod bits;
mod explain;
mod kv;
mod mutex;
mod reduce;
mod register;
mod search;
mod unique;

use std::fmt::Debug;
use std::hash::Hash;

pub use kv::AppendKv;
pub use mutex::Mutex;
pub use register::CasRegister;
pub use search::search;
pub use unique::{UniqueResult, unique};

use crate::budget::LimitExceeded;

/// An object's state, as an ID assigned by its model.
pub type State = u32;

/// The return position of an indeterminate call, which may take effect at any time after its invocation.
pub const NEVER_RETURNED: u64 = u64::MAX;

/// The sequential specification of an object.
pub trait Model {
    /// An operation on the object, including its result.
    type Action: Copy + Eq + Hash + Debug;

    /// The object's initial state.
    fn initial(&self) -> State;

    /// The state after `action`, or `None` if the action and its result are illegal in `state`.
    fn step(&mut self, state: State, action: Self::Action) -> Option<State>;

    /// Whether an action never changes the state. The search linearizes such a call as soon as it is
    /// legal, which is safe because it cannot affect other calls.
    fn is_read_only(&self, action: Self::Action) -> bool;

    /// Whether an action overwrites the state, hiding all earlier actions. The search uses
    /// [`Model::can_reach`] only where no such action can intervene.
    fn overwrites(&self, _action: Self::Action) -> bool {
        true
    }

    /// Whether an action can still become legal from a state through actions that do not overwrite it.
    /// The search prunes orders in which it cannot.
    fn can_reach(&self, _state: State, _action: Self::Action) -> bool {
        true
    }
}

/// One call on an object.
#[derive(Clone, Copy, Debug)]
pub struct Call<A> {
    /// The operation and its result.
    pub action: A,
    /// Position of the invocation.
    pub invoked: u64,
    /// Position of the return, or [`NEVER_RETURNED`].
    pub returned: u64,
    /// The index of the source operation, for messages.
    pub source: u32,
}

/// The result of checking one object's calls.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SearchResult {
    /// A linearization exists.
    Valid,
    /// No linearization exists.
    Invalid(Counterexample),
    /// Undecided, because a limit was exceeded.
    Unknown(LimitExceeded),
}

/// The point at which every order fails.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Counterexample {
    /// The index of the call that returned but cannot be linearized.
    pub call: u32,
    /// A sample of the object's possible states just before, from the orders that got furthest.
    pub states: Vec<State>,
    /// The calls that were pending when it returned.
    pub open: Vec<u32>,
}
