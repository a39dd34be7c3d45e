//! The reference of commands and flags, from their clap definitions.

use clap::{Arg, Command, CommandFactory};
use quorate::cli::Cli;

use super::{prose, table};

/// Returns the page as Markdown.
pub fn page() -> String {
    let mut command = Cli::command();
    command.build();
    let introduction = "# Commands\n\nEvery command and flag, as `--help` shows them. \
                        A command's global options also apply to its subcommands.\n\n";
    introduction.to_owned() + &section(&command, "quorate", None)
}

/// Describes a command, and then its subcommands. `path` is its full name, such as `quorate node drain`.
fn section(command: &Command, path: &str, parent: Option<&Command>) -> String {
    let level = "#".repeat(path.split(' ').count().max(2));
    let about = command.get_long_about().or(command.get_about());
    let about = prose(&about.map(ToString::to_string).unwrap_or_default());
    let usage = command.clone().render_usage();
    let mut text = format!("{level} {path}\n\n{about}\n\n```text\n{usage}\n```\n\n");

    let subcommands: Vec<(&Command, String)> = command
        .get_subcommands()
        .filter(|child| !child.is_hide_set() && child.get_name() != "help")
        .map(|child| (child, format!("{path} {}", child.get_name())))
        .collect();
    let rows = subcommands.iter().map(|(child, path)| {
        let link = format!("[`{}`](#{})", child.get_name(), path.replace(' ', "-"));
        let about = child.get_about().map(ToString::to_string);
        [link, about.unwrap_or_default()]
    });
    text += &table(["command", "purpose"], rows);

    let is_inherited = |argument: &Arg| {
        let mut above = parent.into_iter().flat_map(|it| it.get_arguments());
        argument.is_global_set() && above.any(|other| other.get_id() == argument.get_id())
    };
    let arguments = command.get_arguments().filter(|argument| {
        !argument.is_hide_set() && argument.get_long() != Some("help") && !is_inherited(argument)
    });
    text += &table(["argument", "meaning"], arguments.map(row));

    if let Some(notes) = command.get_after_long_help().or(command.get_after_help()) {
        text += &format!("```text\n{notes}\n```\n\n");
    }
    for (child, path) in &subcommands {
        text += &section(child, path, Some(command));
    }
    text
}

fn row(argument: &Arg) -> [String; 2] {
    let name = match (argument.get_short(), argument.get_long()) {
        (Some(short), Some(_)) => format!("`-{short}`, `{argument}`"),
        _ => format!("`{argument}`"),
    };
    let help = argument.get_long_help().or(argument.get_help());
    let mut meaning = help.map(ToString::to_string).unwrap_or_default();
    if argument.get_action().takes_values() {
        let values: Vec<String> = (argument.get_possible_values().iter())
            .filter(|value| !value.is_hide_set())
            .map(|value| match value.get_help() {
                Some(help) => format!("`{}`: {help}", value.get_name()),
                None => format!("`{}`", value.get_name()),
            })
            .collect();
        if !values.is_empty() {
            meaning += &format!(" [values: {}]", values.join("; "));
        }
        for default in argument.get_default_values() {
            if !default.is_empty() && !argument.is_hide_default_value_set() {
                meaning += &format!(" [default: {}]", default.to_string_lossy());
            }
        }
    }
    if let Some(variable) = argument.get_env() {
        meaning += &format!(" [env: {}]", variable.to_string_lossy());
    }
    if argument.is_global_set() {
        meaning += " [global]";
    }
    [name, meaning]
}
