//! Interns values as small integers, which checkers can compare cheaply.

use crate::hash::FastMap;
use crate::value::Value;

/// Assigns each distinct value an ID, starting at 0.
#[derive(Debug, Default)]
pub struct Interner {
    numbers: FastMap<i64, u32>,
    others: FastMap<Value, u32>,
    values: Vec<Value>,
}

impl Interner {
    /// Returns the value's ID, assigning a new one on first use.
    pub fn id(&mut self, value: &Value) -> u32 {
        let next =
            u32::try_from(self.values.len()).expect("the operation limit bounds the value count");
        let id = match value {
            Value::Int(number) => *self.numbers.entry(*number).or_insert(next),
            other => match self.others.get(other) {
                Some(id) => *id,
                None => *self.others.entry(other.clone()).or_insert(next),
            },
        };
        if id == next {
            self.values.push(value.clone());
        }
        id
    }

    /// Returns the value for an ID from [`Interner::id`].
    pub fn value(&self, id: u32) -> &Value {
        &self.values[id as usize]
    }

    /// How many distinct values there are.
    pub fn len(&self) -> usize {
        self.values.len()
    }

    /// Whether no value has been interned.
    pub fn is_empty(&self) -> bool {
        self.values.is_empty()
    }
}
