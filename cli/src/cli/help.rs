//! The top-level `--help` and `--version`. Clap lists subcommands in one block, so the groups are rendered
//! here from the subcommands' own descriptions.

use std::fmt::Write;

use clap::Command;

use super::version::VERSION;

/// Headings and their commands, in display order. Every top-level command is in exactly one group.
#[rustfmt::skip]
const GROUPS: [(&str, &[&str]); 10] = [
    ("Run", &["dev", "server"]),
    ("Keys", &["put", "get", "delete", "cp", "mv", "scan", "ls", "cas", "touch", "txn", "history", "watch", "outcome"]),
    ("Conflicts and CRDTs", &["incr", "set-add", "set-remove", "map-put", "map-remove", "resolve", "await"]),
    ("Keyspaces and queries", &["keyspace", "index", "query", "sql"]),
    ("Configuration and coordination", &["config", "exec", "render", "flag", "lease", "lock", "elect"]),
    ("Backup and data transfer", &["backup", "salvage", "import", "export", "feed", "link"]),
    ("Cluster status", &["status", "explain", "advise", "top", "ranges", "ring", "metrics"]),
    ("Cluster maintenance", &["node", "range", "upgrade", "repair", "storage"]),
    ("Security", &["cert", "auth", "user", "role", "token", "login", "context", "audit"]),
    ("Testing and tools", &["bench", "jepsen", "simulate", "completions", "version"]),
];

/// Adds the version and the grouped list of subcommands to the top-level command.
pub(super) fn with_help_and_version(command: Command) -> Command {
    let styles = command.get_styles();
    let (header, literal) = (styles.get_header(), styles.get_literal());
    let mut template = String::from("{about-with-newline}\n{usage-heading} {usage}\n");
    for (heading, names) in GROUPS {
        let _ = writeln!(template, "\n{header}{heading}:{header:#}");
        for subcommand in names.iter().filter_map(|name| command.find_subcommand(name)) {
            let about = subcommand.get_about().map(ToString::to_string);
            let (name, about) = (subcommand.get_name(), about.unwrap_or_default());
            let _ = writeln!(template, "  {literal}{name:<12}{literal:#} {about}");
        }
    }
    let _ = write!(template, "\n{header}Global options:{header:#}\n{{options}}{{after-help}}");
    command.version(VERSION.as_str()).help_template(template)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;
    use quorate_cluster::version::CLUSTER_VERSION;

    use super::*;
    use crate::cli::Cli;

    #[test]
    fn every_command_is_in_exactly_one_group() {
        let command = Cli::command();
        let mut all: Vec<_> = command.get_subcommands().map(Command::get_name).collect();
        let mut grouped: Vec<_> = GROUPS.iter().flat_map(|group| group.1).copied().collect();
        all.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, all);
    }

    #[test]
    fn help_lists_groups_and_global_options() {
        let mut command = with_help_and_version(Cli::command());
        let help = command.render_help().to_string();
        assert!(help.contains("Keys:\n  put          Write a key\n"), "{help}");
        assert!(help.contains("--endpoints"), "{help}");
        assert!(help.contains("Exit codes:"), "{help}");
        let version = command.render_version();
        assert!(version.ends_with(&format!("cluster version {})\n", CLUSTER_VERSION.0)));
    }
}
