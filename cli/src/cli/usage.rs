//! Adds a tip from `habits` to the error for a command line that another tool would accept.

use std::ffi::OsString;

use clap::Command;
use clap::error::{ContextKind, ContextValue, ErrorKind};

use super::habits::TIPS;

/// Replaces clap's suggestions with a tip, if one is known. `arguments` starts with the program's name.
pub(super) fn with_tip(
    mut error: clap::Error,
    root: &Command,
    arguments: &[OsString],
) -> clap::Error {
    let words: Vec<_> = arguments.iter().skip(1).map(|word| word.to_string_lossy()).collect();
    let words: Vec<&str> = words.iter().map(AsRef::as_ref).collect();
    if let Some(tip) = tip(&error, root, &words) {
        error.remove(ContextKind::SuggestedArg);
        error.remove(ContextKind::SuggestedSubcommand);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    error
}

/// Whether the command that `arguments` name has the option `--level`.
pub(super) fn takes_level(root: &Command, arguments: &[OsString]) -> bool {
    let words: Vec<_> = arguments.iter().skip(1).map(|word| word.to_string_lossy()).collect();
    let words: Vec<&str> = words.iter().map(AsRef::as_ref).collect();
    let (command, _) = recognized_command(root, &words);
    command.get_arguments().any(|option| option.get_long() == Some("level"))
}

fn tip(error: &clap::Error, root: &Command, words: &[&str]) -> Option<String> {
    let context = |kind| error.get(kind).map(ToString::to_string);
    let invalid = context(ContextKind::InvalidSubcommand).or(context(ContextKind::InvalidArg))?;
    let refused = invalid.to_lowercase();
    let (command, path) = recognized_command(root, words);
    let patterns = match error.kind() {
        ErrorKind::InvalidSubcommand if command.find_subcommand(&refused).is_some() => {
            return Some(format!("commands are in lower case: `quorate {path}{refused}`"));
        }
        ErrorKind::InvalidSubcommand => {
            let next = words.iter().skip_while(|word| **word != invalid).nth(1).unwrap_or(&"");
            vec![format!("{path}{refused} {next}"), format!("{path}{refused}")]
        }
        ErrorKind::UnknownArgument if refused.starts_with('-') => {
            vec![format!("{path}{refused}"), format!("* {refused}")]
        }
        ErrorKind::UnknownArgument => vec![format!("{path}{refused}"), format!("{path}_")],
        // A missing argument, or an option without its value, such as `--prefix <PREFIX>`.
        ErrorKind::MissingRequiredArgument | ErrorKind::InvalidValue => {
            vec![format!("{path}{}", refused.split(" <").next()?)]
        }
        _ => return None,
    };
    patterns.iter().find_map(|pattern| {
        let row = TIPS.iter().find(|row| row.0.split(", ").any(|known| known == pattern));
        row.map(|(_, tip)| (*tip).to_owned())
    })
}

/// The innermost command that the words name, and its canonical path, with a space after each name.
fn recognized_command<'a>(root: &'a Command, words: &[&str]) -> (&'a Command, String) {
    let (mut command, mut path, mut words) = (root, String::new(), words.iter());
    while let Some(word) = words.next() {
        let global = root.get_arguments().find(|option| {
            let name = word.split('=').next().unwrap_or_default();
            option.get_long().is_some_and(|long| name == format!("--{long}"))
                || option.get_short().is_some_and(|short| name == format!("-{short}"))
        });
        if let Some(option) = global {
            if option.get_action().takes_values() && !word.contains('=') {
                words.next();
            }
        } else if let Some(subcommand) = command.find_subcommand(word) {
            command = subcommand;
            path = format!("{path}{} ", command.get_name());
        } else {
            break;
        }
    }
    (command, path)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use clap::CommandFactory;

    use super::*;
    use crate::cli::Cli;

    fn parse(line: &str) -> Result<String, String> {
        let arguments: Vec<OsString> =
            format!("quorate {line}").split(' ').map(Into::into).collect();
        let mut root = Cli::command();
        match root.try_get_matches_from_mut(&arguments) {
            Ok(matches) => Ok(matches.subcommand_name().unwrap().to_owned()),
            Err(error) => {
                let error = with_tip(error, &root, &arguments);
                assert_eq!(error.exit_code(), 2, "{line}");
                Err(error.to_string())
            }
        }
    }

    #[test]
    fn commands_with_the_same_meaning_are_accepted() {
        for (line, command) in [
            ("version", "version"),
            ("ls", "ls"),
            ("ls app/", "ls"),
            ("set k v", "put"),
            ("del k", "delete"),
            ("rm k", "delete"),
            ("members", "status"),
            ("lease list", "lease"),
            ("lease timetolive c7 --keys", "lease"),
            ("watch --prefix app/", "watch"),
            ("watch app/ --prefix", "watch"),
            ("get k --rev=7 --print-value-only", "get"),
        ] {
            assert_eq!(parse(line).as_deref(), Ok(command), "{line}");
        }
    }

    #[test]
    fn other_commands_are_refused_with_their_equivalent() {
        for (line, expected) in [
            ("put k", "`-` as the value"),
            ("get app/ --prefix", "`quorate scan PREFIX`"),
            ("--keyspace lock -o json --receipt get -recurse app/", "`quorate scan PREFIX`"),
            ("--timeout=1s get a z", "--start KEY"),
            ("get k --consistency=s", "--level stale"),
            ("get k -w json", "--output json"),
            ("--write-out=table endpoint status", "--output json"),
            ("del app/ --prefix", "delete --prefix PREFIX"),
            ("del a --from-key", "no range"),
            ("watch k --rev 7", "--from REVISION"),
            ("watch app/ -- echo changed", "quorate exec"),
            ("txn", "txn FILE"),
            ("lock job echo hi", "-- COMMAND"),
            ("member list", "`quorate status`"),
            ("member add n4", "`quorate server`"),
            ("snapshot save copy.db", "backup create"),
            ("snapshot status copy.db", "`quorate backup`"),
            ("role grant-permission app read app/", "role grant ROLE"),
            ("ranges split m", "`quorate range` splits"),
            ("range split --at m", "the key is a positional"),
            ("kv delete -recurse app/", "delete --prefix PREFIX"),
            ("kv", "no `kv`"),
            ("GET k", "lower case: `quorate get`"),
            ("set k v EX 60", "--ttl 60s"),
            ("SETNX k v", "--absent"),
            ("expire k 60", "quorate touch"),
            ("keys app*", "literal prefix"),
            ("scan 0 MATCH app*", "literal prefix"),
            ("-p 6379 get k", "--endpoints"),
            ("status --context staging", "--context-name NAME"),
            ("put k v --context seen", "--context-file FILE"),
        ] {
            let error = parse(line).expect_err(line);
            let tips: Vec<_> = error.lines().filter(|it| it.contains("tip: ")).collect();
            assert!(matches!(tips[..], [tip] if tip.contains(expected)), "{line}: {error}");
        }
    }

    #[test]
    fn unrelated_errors_keep_their_own_suggestions() {
        assert!(!parse("elect name").unwrap_err().contains("tip"));
        assert!(!parse("status --prefix").unwrap_err().contains("scan"));
        assert!(!parse("put ex v --lvel").unwrap_err().contains("expires"));
        assert!(parse("statos").unwrap_err().contains("similar"));
    }

    #[test]
    fn patterns_are_unique_and_tips_name_existing_commands() {
        let (root, mut seen) = (Cli::command(), BTreeSet::new());
        for (patterns, tip) in TIPS {
            assert!(patterns.split(", ").all(|pattern| seen.insert(pattern)), "{patterns}");
            for line in tip.split('`').filter_map(|span| span.strip_prefix("quorate ")) {
                let words: Vec<&str> = line.split(' ').collect();
                let (command, path) = recognized_command(&root, &words);
                let is_complete = !command.has_subcommands() || path.trim() == line;
                assert!(is_complete, "no command `{line}`");
                for option in words.iter().filter_map(|word| word.strip_prefix("--")) {
                    let mut known = command.get_arguments().chain(root.get_arguments());
                    let exists = option.is_empty() || known.any(|it| it.get_long() == Some(option));
                    assert!(exists, "no option --{option} in `{line}`");
                }
            }
        }
    }
}
