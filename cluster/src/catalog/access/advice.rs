//! The narrowest grant that allows a refused request, as a command. Operators paste such advice, so a wider one
//! would give away more than was needed.

use quorate_types::config_keys::{CONFIG_FOLDERS, is_instance_key};

use super::keys::Keys;
use super::view::Requirement;
use super::{is_invisible, shell_quoted};

/// Maximum length of a suggested prefix.
const PREFIX_MAX_BYTES: usize = 256;

/// The advice for a user who does not meet `requirement`.
pub fn grant_advice(requirement: &Requirement<'_>) -> String {
    let (scope, permission) = match requirement {
        Requirement::User => return "add the user with `quorate user add`".to_owned(),
        Requirement::Keys(keyspace, keys, permission) => {
            (format!("--keyspace {keyspace}{}", prefix_argument(keys)), permission)
        }
        Requirement::Any(keyspace, permission) => {
            (format!("--keyspace {keyspace} --prefix PREFIX"), permission)
        }
        Requirement::Everything(permission) => ("--all-keyspaces".to_owned(), permission),
    };
    format!("grant it to a role with `quorate role grant ROLE {scope} {permission}`")
}

/// The longest prefix that all of the keys have.
fn common_prefix(keys: &Keys) -> &[u8] {
    match keys {
        Keys::One(key) | Keys::Prefix(key) => key,
        Keys::Interval(start, end) => {
            let shared =
                start.iter().zip(end.iter()).take_while(|(one, other)| one == other).count();
            // The keys from `app/a` to `app0` all start with `app/`.
            let after = start.get(shared).and_then(|byte| byte.checked_add(1));
            let ends_prefix = after.is_some_and(|byte| end[shared..] == [byte]);
            &start[..shared + usize::from(ends_prefix)]
        }
    }
}

/// The option `--prefix` with a leading space, or nothing if the keys have no common prefix.
fn prefix_argument(keys: &Keys) -> String {
    let bytes = common_prefix(keys);
    if bytes.is_empty() {
        return String::new();
    }
    // The option takes text, so the prefix ends before the first byte that cannot be typed.
    let text = bytes[..bytes.len().min(PREFIX_MAX_BYTES)].utf8_chunks().next();
    let text = text.and_then(|chunk| chunk.valid().split(is_invisible).next()).unwrap_or_default();
    let mut prefix = text.to_owned();
    if let Some((directory, _)) =
        text.strip_prefix(CONFIG_FOLDERS).and_then(|it| it.split_once('/'))
    {
        // The names of steps and instances change, so a grant on one of them would not last.
        let reports = if is_instance_key(bytes) { "instance/" } else { "" };
        prefix = format!("{CONFIG_FOLDERS}{directory}/{reports}");
    }
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"/-._:@%".contains(&byte);
    match prefix.as_str() {
        "" => " --prefix PREFIX".to_owned(),
        plain if plain.bytes().all(is_plain) && !plain.starts_with('-') => {
            format!(" --prefix {plain}")
        }
        other => format!(" --prefix={}", shell_quoted(other)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::Permission;

    #[test]
    fn advice_names_the_narrowest_prefix_as_a_shell_argument() {
        let one = |key: &'static [u8]| Keys::One(key.into());
        let interval =
            |start: &'static str, end: &'static str| Keys::Interval(start.into(), end.into());
        for (keys, expected) in [
            (one(b"app/db/host"), " --prefix app/db/host"),
            (Keys::Prefix("app/".into()), " --prefix app/"),
            (Keys::ALL, ""),
            (interval("app/a", "app/x"), " --prefix app/"),
            (interval("app/a", "app0"), " --prefix app/"),
            (interval("app/a", "app00"), " --prefix app"),
            (interval("app/a", ""), ""),
            (one(b"it's $HOME"), r" --prefix='it'\''s $HOME'"),
            (one(b"-a"), " --prefix='-a'"),
            (one(b"id/\x1b[2J"), " --prefix id/"),
            (one(b"id/\xff"), " --prefix id/"),
            (one(b"\xff"), " --prefix PREFIX"),
            (one(b".quorate/config/prefix/app/head"), " --prefix .quorate/config/prefix/app/"),
            (
                one(b".quorate/config/prefix/app/instance/7"),
                " --prefix .quorate/config/prefix/app/instance/",
            ),
        ] {
            let advice = grant_advice(&Requirement::Keys("k".into(), keys, Permission::Read));
            assert!(advice.ends_with(&format!("ROLE --keyspace k{expected} read`")), "{advice}");
        }
    }
}
