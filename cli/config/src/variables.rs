//! Converts keys to environment variables, without side effects.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

use bytes::Bytes;
use thiserror::Error;

/// An error converting keys to variables.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[allow(missing_docs, reason = "the messages describe the fields")]
pub enum VariableError {
    /// Two keys map to the same variable name.
    #[error("the keys {first:?} and {second:?} both map to the variable {name}")]
    NameCollision {
        /// The first of the colliding keys.
        first: String,
        /// The second of the colliding keys.
        second: String,
        /// The shared variable name.
        name: String,
    },
    /// A value contains a zero byte, which an environment cannot hold.
    #[error("the value of {key:?} has a zero byte")]
    ZeroByte { key: String },
    /// A variable exceeds the system's limit.
    #[error(
        "the key {key:?} is too large for the environment: {bytes} bytes as a variable; at most {max_bytes}"
    )]
    TooLarge { key: String, bytes: usize, max_bytes: usize },
}

/// Converts keys, given without their prefix, to variables. Each byte other than a letter, digit or `_`
/// becomes `_`, and a leading digit is prefixed with `_`. With `upcase`, letters are converted to upper case.
/// `max_bytes` limits each `NAME=VALUE`, with its terminating zero byte.
///
/// # Errors
///
/// [`VariableError`] if two names collide, or a value is too large or contains a zero byte.
pub fn variables<'a>(
    keys: impl IntoIterator<Item = (&'a [u8], &'a Bytes)>,
    upcase: bool,
    max_bytes: usize,
) -> Result<BTreeMap<String, OsString>, VariableError> {
    let mut key_by_name: BTreeMap<String, &[u8]> = BTreeMap::new();
    let mut variables = BTreeMap::new();
    for (key, value) in keys {
        let name = variable_name(key, upcase);
        let shown = |key: &[u8]| String::from_utf8_lossy(key).into_owned();
        if let Some(first) = key_by_name.insert(name.clone(), key) {
            return Err(VariableError::NameCollision {
                first: shown(first),
                second: shown(key),
                name,
            });
        }
        if value.contains(&0) {
            return Err(VariableError::ZeroByte { key: shown(key) });
        }
        let bytes = name.len() + value.len() + "=\0".len();
        if bytes > max_bytes {
            return Err(VariableError::TooLarge { key: shown(key), bytes, max_bytes });
        }
        variables.insert(name, OsString::from_vec(value.to_vec()));
    }
    Ok(variables)
}

fn variable_name(key: &[u8], upcase: bool) -> String {
    let letter = |byte: &u8| match byte {
        byte if byte.is_ascii_alphanumeric() && upcase => char::from(byte.to_ascii_uppercase()),
        byte if byte.is_ascii_alphanumeric() => char::from(*byte),
        _ => '_',
    };
    let name: String = key.iter().map(letter).collect();
    if name.starts_with(|first: char| first.is_ascii_digit()) { format!("_{name}") } else { name }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(keys: &[&'static str], upcase: bool, expected: Result<&str, &str>) {
        let value = Bytes::from_static(b"v");
        let keys = keys.iter().map(|key| (key.as_bytes(), &value));
        let found = variables(keys, upcase, 12);
        let names = found.map(|map| map.into_keys().collect::<Vec<_>>().join(" "));
        let names = names.map_err(|error| error.to_string());
        assert_eq!(names.as_deref().map_err(String::as_str), expected);
    }

    #[test]
    fn keys_map_to_variable_names() {
        check(&["db/host", "db/port-1", "9"], true, Ok("DB_HOST DB_PORT_1 _9"));
        check(&["db/host", "DB/HOST"], false, Ok("DB_HOST db_host"));
        let large = "the key \"db/port-10\" is too large for the environment: 13 bytes as a variable; at most 12";
        check(&["db/port-10"], true, Err(large));
        let twice = "the keys \"a-b\" and \"a/b\" both map to the variable A_B";
        check(&["a-b", "a/b"], true, Err(twice));
    }

    #[test]
    fn values_with_a_zero_byte_are_refused() {
        let value = Bytes::from_static(b"a\0b");
        let refused = variables([(&b"k"[..], &value)], true, 12);
        assert_eq!(refused, Err(VariableError::ZeroByte { key: "k".to_owned() }));
    }
}
