//! The available models, and the entry point that checks a file's operations and produces a report.

use std::fmt;
use std::rc::Rc;
use std::str::FromStr;

use thiserror::Error;

use crate::budget::Budget;
use crate::causal::{Bounded, Mixed, Sessions, Siblings};
use crate::checker::{Checker, ModelMismatch, OPERATIONS_MAX};
use crate::history::{Operation, ReadError};
use crate::independent::{CheckerFactory, Independent, PerKey};
use crate::levels::Levels;
use crate::linear::{AppendKv, CasRegister, Mutex};
use crate::report::Report;
use crate::state::{Bank, Counter, LongFork, Set, SetFull, Watch};
use crate::txn::{self, ListAppend, RwRegister};

/// A model that a history can be checked against.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Model {
    /// One register, linearizable: read, write, compare-and-set.
    CasRegister,
    /// Strings by key, linearizable: get, put, append.
    AppendKv,
    /// One lock, linearizable: acquire, release.
    Mutex,
    /// Transactions that append to lists, checked with Elle's inference.
    ListAppend,
    /// Transactions that read and write registers, checked with Elle's inference.
    RwRegister,
    /// A set, read at the end.
    Set,
    /// A set, read throughout the history.
    SetFull,
    /// A counter whose reads must be within bounds.
    Counter,
    /// Accounts whose total must stay constant.
    Bank,
    /// Reads that saw two writes in opposite orders.
    LongFork,
    /// The four session guarantees, checked with versions.
    Sessions,
    /// Reads with bounded staleness.
    Bounded,
    /// Siblings: no lost writes, no resurrected values, and convergence.
    Causal,
    /// Strong operations that are linearizable while eventual writes are absorbed.
    Mixed,
    /// Watchers that receive each change once and in order.
    Watch,
    /// Operations at different consistency levels on the same keys.
    Levels,
}

impl Model {
    /// All models.
    pub const ALL: [Self; 16] = [
        Self::CasRegister,
        Self::AppendKv,
        Self::Mutex,
        Self::ListAppend,
        Self::RwRegister,
        Self::Set,
        Self::SetFull,
        Self::Counter,
        Self::Bank,
        Self::LongFork,
        Self::Sessions,
        Self::Bounded,
        Self::Causal,
        Self::Mixed,
        Self::Watch,
        Self::Levels,
    ];

    /// Its name on the command line.
    pub const fn name(self) -> &'static str {
        match self {
            Self::CasRegister => "cas-register",
            Self::AppendKv => "append-kv",
            Self::Mutex => "mutex",
            Self::ListAppend => "list-append",
            Self::RwRegister => "rw-register",
            Self::Set => "set",
            Self::SetFull => "set-full",
            Self::Counter => "counter",
            Self::Bank => "bank",
            Self::LongFork => "long-fork",
            Self::Sessions => "sessions",
            Self::Bounded => "bounded",
            Self::Causal => "causal",
            Self::Mixed => "mixed",
            Self::Watch => "watch",
            Self::Levels => "levels",
        }
    }

    const fn keys(self) -> KeyLocation {
        match self {
            Self::CasRegister
            | Self::Mutex
            | Self::Set
            | Self::SetFull
            | Self::Counter
            | Self::Bank
            | Self::LongFork => KeyLocation::None,
            Self::ListAppend | Self::RwRegister | Self::Levels => KeyLocation::InSteps,
            Self::AppendKv
            | Self::Sessions
            | Self::Bounded
            | Self::Causal
            | Self::Mixed
            | Self::Watch => KeyLocation::Field,
        }
    }
}

/// Where a model's operations specify their keys.
#[derive(Clone, Copy, PartialEq, Eq)]
enum KeyLocation {
    /// In the `key` field.
    Field,
    /// Inside the value, in a transaction's steps.
    InSteps,
    /// Nowhere: the model has a single object.
    None,
}

impl fmt::Display for Model {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Model {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|model| model.name() == text);
        found.ok_or_else(|| {
            let names: Vec<&str> = Self::ALL.iter().map(|model| model.name()).collect();
            format!("unknown model; expected one of: {}", names.join(", "))
        })
    }
}

/// Options for checking a history.
#[derive(Clone, Debug)]
pub struct Options {
    /// Check each key separately. Operations have `[key value]` values or a `key` field.
    pub independent: bool,
    /// The requested consistency model, for checkers that support several.
    pub consistency: Option<String>,
    /// Only the history's clients write to the keys, so reading an unwritten value is an anomaly.
    pub closed: bool,
    /// Accounts may go below zero.
    pub negative_balances: bool,
    /// The number of keys in each read of the long-fork model.
    pub group_size_keys: usize,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            independent: false,
            consistency: None,
            closed: false,
            negative_balances: false,
            group_size_keys: crate::state::GROUP_SIZE_DEFAULT_KEYS,
        }
    }
}

/// An error that prevents a check.
#[derive(Debug, Error)]
pub enum CheckError {
    /// The file is not a valid history.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// An operation does not fit the model.
    #[error(transparent)]
    Misfit(#[from] ModelMismatch),
    /// The model does not support an option.
    #[error("{0}")]
    Option(String),
    /// The history has too many operations.
    #[error("more than {OPERATIONS_MAX} operations")]
    TooLong,
}

/// Creates the checker for a model.
///
/// # Errors
///
/// The model does not support one of the options.
pub fn checker(model: Model, options: &Options) -> Result<Box<dyn Checker>, CheckError> {
    let checker = make(model, options)?;
    let keys = model.keys();
    if !options.independent && keys != KeyLocation::None {
        return Ok(checker);
    }
    let independent = options.independent;
    let options = options.clone();
    let make: CheckerFactory =
        Rc::new(move || make(model, &options).expect("the options were already validated"));
    Ok(if independent {
        Box::new(Independent::new(make, keys == KeyLocation::Field))
    } else {
        Box::new(PerKey::new(make))
    })
}

fn make(model: Model, options: &Options) -> Result<Box<dyn Checker>, CheckError> {
    let consistency = options.consistency.as_deref();
    let linearizable = consistency == Some("linearizable");
    let transactions = || {
        let requested = consistency.unwrap_or(txn::STRICT);
        txn::parse_consistency(requested).map_err(CheckError::Option)
    };
    let is_supported = match model {
        Model::ListAppend | Model::RwRegister => true,
        Model::CasRegister | Model::AppendKv | Model::Mutex | Model::SetFull => linearizable,
        Model::Set
        | Model::Counter
        | Model::Bank
        | Model::LongFork
        | Model::Sessions
        | Model::Bounded
        | Model::Causal
        | Model::Mixed
        | Model::Watch
        | Model::Levels => false,
    };
    if let Some(name) = consistency.filter(|_| !is_supported) {
        let message = format!("model {model} does not support consistency `{name}`");
        return Err(CheckError::Option(message));
    }
    Ok(match model {
        Model::CasRegister => Box::new(CasRegister::default()),
        Model::AppendKv => Box::new(AppendKv::default()),
        Model::Mutex => Box::new(Mutex::default()),
        Model::ListAppend => Box::new(ListAppend::new(transactions()?, options.closed)),
        Model::RwRegister => Box::new(RwRegister::new(transactions()?, options.closed)),
        Model::Set => Box::new(Set::default()),
        Model::SetFull => Box::new(SetFull::new(linearizable)),
        Model::Counter => Box::new(Counter::default()),
        Model::Bank => Box::new(Bank::new(options.negative_balances)),
        Model::LongFork => Box::new(LongFork::new(options.group_size_keys)),
        Model::Sessions => Box::new(Sessions::default()),
        Model::Bounded => Box::new(Bounded::default()),
        Model::Causal => Box::new(Siblings::default()),
        Model::Mixed => Box::new(Mixed::default()),
        Model::Watch => Box::new(Watch::default()),
        Model::Levels => Box::new(Levels::default()),
    })
}

/// Checks a history against a model.
///
/// # Errors
///
/// The history cannot be read, or does not fit the model.
pub fn check(
    operations: impl Iterator<Item = Result<Operation, ReadError>>,
    model: Model,
    options: &Options,
    budget: &mut Budget<'_>,
) -> Result<Report, CheckError> {
    let mut checker = checker(model, options)?;
    for (number, operation) in operations.enumerate() {
        if number >= OPERATIONS_MAX as usize {
            return Err(CheckError::TooLong);
        }
        if let Err(limit) = budget.step(0) {
            let mut report = Report::valid(number as u64);
            report.unknown(limit);
            return Ok(report);
        }
        checker.operation(&operation?)?;
    }
    Ok(checker.check(budget))
}
