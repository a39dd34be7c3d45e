//! Stories: scripted cluster scenarios with their expected output, in the style of toydb's tests. A story is
//! a text file of comments and blocks of commands, each block followed by its output.
//!
//! ```text
//! # A description of the scenario, in three sentences.
//!
//! put mixed a=1 at 1 linearizable
//! ---
//! done: linearizable, by n1 as leader, revision r1
//! ```
//!
//! The commands are implemented in `story_commands`.

use crate::run_thread::{record_panics, seeded_runtime, take_panics};
use crate::story_commands::StoryCluster;

/// Ends a block's commands; its output follows, up to an empty line.
const OUTPUT_SEPARATOR: &str = "---";
/// The seed of all stories.
const SEED: u64 = 11;

/// A built-in story.
#[derive(Clone, Copy, Debug)]
pub struct Story {
    /// The name that selects the story.
    pub name: &'static str,
    /// The script, including the expected output.
    pub text: &'static str,
}

macro_rules! stories {
    ($($name:literal),* $(,)?) => {
        &[$(Story { name: $name, text: include_str!(concat!("../stories/", $name, ".txt")) }),*]
    };
}

/// All built-in stories.
pub const STORIES: &[Story] = stories![
    "election",
    "deposed-leader",
    "log-conflict",
    "snapshot-catch-up",
    "sloppy-quorum",
    "merkle-repair",
    "absorption-during-fail-over",
    "ladder-with-lost-answer",
    "write-routes",
    "fence-during-partition",
    "power-cut-of-all",
    "split",
    "merge",
    "move",
    "rebuild",
];

impl Story {
    /// Looks up a story by name.
    pub fn from_name(name: &str) -> Option<&'static Story> {
        STORIES.iter().find(|story| story.name == name)
    }
}

/// A part of a story.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Section {
    /// A comment, or an empty line.
    Comment(String),
    /// A block of commands.
    Block(Vec<String>),
}

/// Parses a story, dropping its expected output.
fn sections(text: &str) -> Vec<Section> {
    let mut sections = Vec::new();
    let mut commands: Vec<String> = Vec::new();
    let mut in_output = false;
    for line in text.lines() {
        match line {
            OUTPUT_SEPARATOR => {
                sections.push(Section::Block(std::mem::take(&mut commands)));
                in_output = true;
            }
            "" => {
                in_output = false;
                sections.push(Section::Comment(String::new()));
            }
            _ if in_output => {}
            comment if comment.starts_with('#') => {
                sections.push(Section::Comment(comment.to_owned()))
            }
            command => commands.push(command.to_owned()),
        }
    }
    if !commands.is_empty() {
        sections.push(Section::Block(commands));
    }
    sections
}

/// Runs a story on this thread and returns the script with the actual output. The result equals `text` if the
/// output was as expected.
///
/// # Errors
///
/// A command is unknown or fails.
///
/// # Panics
///
/// If a runtime cannot be created, or one is already running on this thread.
pub fn play(text: &str) -> Result<String, String> {
    record_panics();
    let runtime = seeded_runtime(SEED);
    let transcript = runtime.block_on(run_script(text));
    quorate_raft::seed_thread(None);
    match take_panics().first() {
        Some(panic) => Err(panic.clone()),
        None => transcript,
    }
}

async fn run_script(text: &str) -> Result<String, String> {
    let mut scene = StoryCluster::new(SEED);
    let mut transcript = String::new();
    for section in sections(text) {
        match section {
            Section::Comment(line) => transcript += &format!("{line}\n"),
            Section::Block(commands) => {
                let mut output = Vec::new();
                for command in &commands {
                    let lines = scene.perform(command).await;
                    output.extend(lines.map_err(|problem| format!("`{command}`: {problem}"))?);
                }
                let lines = commands.iter().map(String::as_str);
                let output = output.iter().map(String::as_str);
                for line in lines.chain([OUTPUT_SEPARATOR]).chain(output) {
                    transcript += &format!("{line}\n");
                }
            }
        }
    }
    scene.end();
    Ok(transcript)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expected_output_is_not_parsed_as_commands() {
        let text = "# A tale.\n\nput a\nget a\n---\ndone\n1\n\nheal\n---\n";
        let comment = |line: &str| Section::Comment(line.to_owned());
        let block =
            |lines: &[&str]| Section::Block(lines.iter().map(ToString::to_string).collect());
        let expected = [
            comment("# A tale."),
            comment(""),
            block(&["put a", "get a"]),
            comment(""),
            block(&["heal"]),
        ];
        assert_eq!(sections(text), expected);
    }

    #[test]
    fn unknown_command_is_rejected() {
        let problem = play("cluster nodes=3 keyspaces=registers\ndance\n---\n").unwrap_err();
        assert!(problem.contains("`dance`: expected one of"), "{problem}");
    }
}
