//! Tips for command lines that other tools accept, but that clap rejects without a useful suggestion.

use clap::error::{ContextKind, ContextValue, ErrorKind};

/// Adds a suggestion to the error, if one is known.
pub(super) fn with_tip(mut error: clap::Error) -> clap::Error {
    if let Some(tip) = tip(&error) {
        let tips = ContextValue::StyledStrs(vec![tip.into()]);
        error.remove(ContextKind::SuggestedArg);
        error.insert(ContextKind::Suggested, tips);
    }
    error
}

fn tip(error: &clap::Error) -> Option<&'static str> {
    let context = |kind| error.get(kind).map(ToString::to_string);
    let invalid = context(ContextKind::InvalidArg).or(context(ContextKind::InvalidSubcommand))?;
    let usage = context(ContextKind::Usage).unwrap_or_default();
    Some(match (error.kind(), invalid.as_str()) {
        (ErrorKind::MissingRequiredArgument, "<VALUE>") if usage.contains("<KEY>") => {
            "`-` as the value reads standard input, and `--file FILE` a file"
        }
        (ErrorKind::UnknownArgument, "--prefix") if usage.contains(" get ") => {
            "`quorate scan PREFIX` lists the keys of a prefix"
        }
        (ErrorKind::UnknownArgument, "--at") if usage.contains(" range split ") => {
            "the key is a positional argument: `quorate range split KEY`"
        }
        (ErrorKind::InvalidSubcommand, "member" | "endpoint") => {
            "`quorate status` lists the nodes, and `quorate node` drains and removes them"
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use clap::Parser;

    use super::*;
    use crate::cli::Cli;

    #[test]
    fn etcdctl_syntax_gets_a_tip() {
        let refusal = |line: &str| {
            let error = with_tip(Cli::try_parse_from(line.split(' ')).unwrap_err());
            assert_eq!(error.exit_code(), 2);
            error.to_string()
        };
        assert!(refusal("quorate put k").contains("tip: `-` as the value"));
        assert!(refusal("quorate get app/ --prefix").contains("tip: `quorate scan PREFIX`"));
        assert!(refusal("quorate member list").contains("tip: `quorate status`"));
        let split = refusal("quorate range split --at m");
        assert!(split.contains("tip: the key") && !split.contains("similar"));
        assert!(!refusal("quorate elect name").contains("tip"));
        assert!(!refusal("quorate status --prefix").contains("scan"));
        assert!(Cli::try_parse_from(["quorate", "del", "k"]).is_ok());
    }
}
