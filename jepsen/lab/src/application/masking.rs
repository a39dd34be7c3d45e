//! Masks secrets in the text that a report quotes from a command.
//!
//! Test frameworks shorten, escape and split the values that they print. So every fragment of a stored secret is masked,
//! not only the whole.

use std::collections::{BTreeSet, HashMap};
use std::sync::LazyLock;

use quorate_client::secrets::MASK;

/// The length of a fragment. Shorter secrets are masked as a whole.
const FRAGMENT_BYTES: usize = 6;
/// An environment variable is secret if its name has one of these parts.
const SECRET_NAMES: [&str; 6] = ["SECRET", "TOKEN", "PASSWORD", "PASSWD", "CREDENTIAL", "_KEY"];

/// The values of the environment variables that look secret, except for short ones and paths.
fn secret_variables(variables: impl Iterator<Item = (String, String)>) -> Vec<String> {
    let is_secret = |(name, value): &(String, String)| {
        let name = name.to_ascii_uppercase();
        SECRET_NAMES.iter().any(|part| name.contains(part))
            && value.len() >= FRAGMENT_BYTES
            && !value.starts_with('/')
    };
    variables.filter(is_secret).map(|(_, value)| value).collect()
}

/// The secrets in this process's environment, which the command inherits.
pub(super) fn environment_secrets() -> Vec<&'static [u8]> {
    static VALUES: LazyLock<Vec<String>> = LazyLock::new(|| {
        let variables = std::env::vars_os()
            .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        secret_variables(variables)
    });
    VALUES.iter().map(String::as_bytes).collect()
}

/// Replaces each run of text that consists of fragments of secrets.
pub(super) fn mask(text: &str, secrets: &[&[u8]]) -> String {
    let mut is_masked = vec![false; text.len()];
    let lengths = BTreeSet::from_iter(secrets.iter().map(|it| it.len().min(FRAGMENT_BYTES)));
    for length in lengths.into_iter().filter(|length| *length > 0) {
        let mut offsets = HashMap::<&[u8], Vec<usize>>::new();
        for (offset, fragment) in text.as_bytes().windows(length).enumerate() {
            offsets.entry(fragment).or_default().push(offset);
        }
        let alike = secrets.iter().filter(|it| it.len().min(FRAGMENT_BYTES) == length);
        let fragments =
            alike.flat_map(|it| it.windows(length)).filter(|it| !it.trim_ascii().is_empty());
        for offset in fragments.filter_map(|fragment| offsets.remove(fragment)).flatten() {
            is_masked[offset..offset + length].fill(true);
        }
    }
    let (mut shown, mut follows_mask) = (String::new(), false);
    for (offset, character) in text.char_indices() {
        let is_hidden = is_masked[offset..offset + character.len_utf8()].contains(&true);
        if !is_hidden {
            shown.push(character);
        } else if !follows_mask {
            shown.push_str(MASK);
        }
        follows_mask = is_hidden;
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_masked_in_part_and_in_whole() {
        let secrets: [&[u8]; 3] = [b"correct horse battery", "pïn".as_bytes(), b""];
        assert_eq!(
            mask("'correct ho...attery' != 'pïn', pin", &secrets),
            "'(secret)...(secret)' != '(secret)', pin"
        );
    }

    #[test]
    fn variables_are_secret_by_their_names() {
        let variables = [
            ("api_token", "abcdefgh"),
            ("USER", "abcdefgh"),
            ("SECRET_KEYS", "/etc/keys"),
            ("A_KEY", "1"),
        ];
        assert_eq!(
            secret_variables(variables.into_iter().map(|(a, b)| (a.into(), b.into()))),
            ["abcdefgh"]
        );
    }
}
