//! Reduces keys to their shapes: `orders/7f3a/items` becomes `orders/*/items`. Pure code.
//!
//! As in log template mining (Drain, He et al., 2017), a word is variable if it has a digit or too many alternatives.
//! A word that a second run does not repeat is variable too.

use std::collections::{BTreeMap, HashSet};

use crate::application::history::Key;
use crate::application::timeline::printable;

const VARIABLE: u8 = b'*';
/// Maximum number of words of a shape, including its keyspace. The rest of a key is variable.
const WORDS_MAX: usize = 10;
/// With more alternatives than this for a word, the rare ones are variable.
const ALTERNATIVES_MAX: usize = 24;
/// The same for the last word under a prefix, which usually names an instance.
const NAMES_MAX: usize = 3;
/// An alternative is rare if it has fewer keys than this.
const FREQUENT_KEYS_MIN: usize = 8;

/// A key without its variable words.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(in crate::application) struct Shape {
    pub(in crate::application) keyspace: String,
    pub(in crate::application) keys: String,
}

/// The constant words of a command's keys, each with the shape that precedes it.
#[derive(Default)]
pub(super) struct Shapes(HashSet<Vec<u8>>);

/// A key that is partly reduced.
struct Cursor {
    path: Vec<u8>,
    offset: usize,
    shape: Vec<u8>,
}

fn ends_segment(byte: u8) -> bool {
    matches!(byte, b'/' | b':')
}

impl Cursor {
    fn new(key: &Key) -> Self {
        Self { path: [key.keyspace.as_bytes(), b"/", &key.name].concat(), offset: 0, shape: vec![] }
    }

    fn rest(&self) -> &[u8] {
        &self.path[self.offset..]
    }

    /// The next word, with the separator that ends it.
    fn word(&self) -> &[u8] {
        let rest = self.rest();
        &rest[..rest.iter().position(u8::is_ascii_punctuation).map_or(rest.len(), |at| at + 1)]
    }

    fn with_word(&self) -> Vec<u8> {
        [&self.shape, self.word()].concat()
    }

    fn advance(&mut self, shapes: &Shapes) {
        let constant = self.with_word();
        if shapes.0.contains(&constant) {
            self.offset += self.word().len();
            self.shape = constant;
            return;
        }
        // Parts of an ID can look like words, so the rest of the segment is variable too.
        let end = self.rest().iter().position(|byte| ends_segment(*byte));
        let is_repeated = self.shape.len() > 2 && self.shape[self.shape.len() - 2] == VARIABLE;
        if is_repeated {
            self.shape.pop();
        } else {
            self.shape.push(VARIABLE);
        }
        self.shape.extend(end.map(|at| self.path[self.offset + at]));
        self.offset = end.map_or(self.path.len(), |at| self.offset + at + 1);
    }
}

impl Shapes {
    /// Learns from the distinct keys of a run. With those of `another` run, it keeps only the words of both.
    pub(super) fn learn(keys: &[&Key], another: Option<&[&Key]>) -> Self {
        let cursors = |keys: &[&Key]| Vec::from_iter(keys.iter().map(|key| Cursor::new(key)));
        let (mut cursors, mut others) = (cursors(keys), another.map(cursors));
        let mut shapes = Self::default();
        for _ in 0..WORDS_MAX {
            cursors.retain(|cursor| !cursor.rest().is_empty());
            let repeated: Option<HashSet<_>> =
                others.as_ref().map(|others| others.iter().map(Cursor::with_word).collect());
            let is_repeated = |word: &Vec<u8>| repeated.as_ref().is_none_or(|it| it.contains(word));
            shapes.0.extend(constant_words(&cursors).into_iter().filter(is_repeated));
            for cursor in cursors.iter_mut().chain(others.iter_mut().flatten()) {
                if !cursor.rest().is_empty() {
                    cursor.advance(&shapes);
                }
            }
        }
        shapes
    }

    pub(super) fn of(&self, key: &Key) -> Shape {
        let mut cursor = Cursor::new(key);
        while !cursor.rest().is_empty() {
            cursor.advance(self);
        }
        let mut parts = cursor.shape.splitn(2, |byte| *byte == b'/').map(printable);
        Shape { keyspace: parts.next().unwrap_or_default(), keys: parts.next().unwrap_or_default() }
    }
}

/// The next words that look constant, each after its shape.
fn constant_words(cursors: &[Cursor]) -> Vec<Vec<u8>> {
    let mut alternatives = BTreeMap::<(&[u8], bool), BTreeMap<&[u8], usize>>::new();
    for cursor in cursors {
        let word = cursor.word();
        let has_prefix = cursor.shape.iter().filter(|it| ends_segment(**it)).count() > 1;
        let is_name = has_prefix && word.len() == cursor.rest().len() && !word.ends_with(b"/");
        *alternatives.entry((&cursor.shape, is_name)).or_default().entry(word).or_default() += 1;
    }
    let is_id =
        |word: &[u8]| word.iter().any(|byte| byte.is_ascii_digit() || byte.is_ascii_control());
    let mut constant = Vec::new();
    for ((shape, is_name), words) in alternatives {
        let are_few = words.len() <= if is_name { NAMES_MAX } else { ALTERNATIVES_MAX };
        let kept = words
            .into_iter()
            .filter(|(word, keys)| !is_id(word) && (are_few || *keys >= FREQUENT_KEYS_MIN));
        constant.extend(kept.map(|(word, _)| [shape, word].concat()));
    }
    constant
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn shapes(names: &str, another: Option<&str>) -> String {
        let keys = |names: &str| {
            Vec::from_iter(names.split(' ').map(|name| Key::new("default", name.as_bytes())))
        };
        let (keys, others) = (keys(names), another.map(keys));
        let others = others.as_ref().map(Vec::from_iter);
        let learned = Shapes::learn(&Vec::from_iter(&keys), others.as_deref());
        Vec::from_iter(BTreeSet::from_iter(keys.iter().map(|key| learned.of(key).keys))).join(" ")
    }

    #[test]
    fn ids_are_variable() {
        assert_eq!(shapes("a/1/b a/2/b a/2/c user-17 7/8/9", None), "* a/*/b a/*/c user-*");
        assert_eq!(shapes("a/4a44c1f2-beef-4e1b a/0f3b9d2e-12ab-cafe a/", None), "a/ a/*");
    }

    #[test]
    fn names_are_variable_if_there_are_many_or_they_change() {
        assert_eq!(shapes("a/ann a/bob b/ann", None), "a/ann a/bob b/ann");
        assert_eq!(shapes("a/ann a/bob a/cy a/dee", None), "a/*");
        assert_eq!(shapes("xkqz/stock a/b", Some("wmfh/stock a/b")), "*/stock a/b");
    }
}
