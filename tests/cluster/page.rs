//! Parses a documentation page into commands, their output, and the comments between them. Does no I/O;
//! `doc_examples` runs the commands.
//!
//! A fenced block without a language is a terminal session: `$ ` starts a command, `# ` starts a comment, and
//! the lines after a command are its output. Blocks with a language are ignored.

use std::collections::BTreeSet;

/// Numbers with at least this many digits are taken for revisions, which differ between runs.
const REVISION_DIGITS_MIN: usize = 10;
/// Number of hexadecimal digits in a lease ID.
const LEASE_ID_DIGITS: usize = 16;

/// A command with its output, or a comment.
#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    Command(ShownCommand),
    /// The text of a comment. Some comments describe an event in the cluster.
    Comment(String),
}

/// A command shown on a page.
#[derive(Debug, PartialEq, Eq)]
pub struct ShownCommand {
    /// Line number in the page, starting at 1.
    pub line: usize,
    pub text: String,
    /// Whether it ends with `&` and so runs in the background.
    pub is_background: bool,
    /// The expected output. Empty if the page does not show any.
    pub output: Vec<String>,
}

impl ShownCommand {
    /// Whether the page shows the command failing.
    pub fn expects_error(&self) -> bool {
        self.output.iter().any(|line| line.starts_with("error: "))
    }

    /// Returns the file name if the command is a plain `cat FILE`.
    pub fn file(&self) -> Option<&str> {
        self.text.strip_prefix("cat ").filter(|name| !name.contains(' '))
    }
}

/// Parses the terminal sessions of a page, in order.
pub fn steps(page: &str) -> Result<Vec<Step>, String> {
    let mut steps = Vec::new();
    let mut fence: Option<bool> = None;
    for (index, line) in page.lines().enumerate() {
        let number = index + 1;
        if let Some(language) = line.strip_prefix("```") {
            fence = match fence {
                Some(_) => None,
                None => Some(language.is_empty()),
            };
            continue;
        }
        if fence != Some(true) {
            continue;
        }
        if let Some(command) = line.strip_prefix("$ ") {
            steps.push(Step::Command(parse_command(number, command)));
        } else if let Some(comment) = line.strip_prefix("# ") {
            steps.push(Step::Comment(comment.to_owned()));
        } else if let Some(Step::Command(shown)) = steps.last_mut() {
            shown.output.push(line.to_owned());
        } else {
            return Err(format!(
                "line {number}: a block without a language must start with a command"
            ));
        }
    }
    Ok(steps)
}

fn parse_command(line: usize, text: &str) -> ShownCommand {
    let (text, is_background) = match text.strip_suffix(" &") {
        Some(text) => (text, true),
        None => (text, false),
    };
    ShownCommand { line, text: text.to_owned(), is_background, output: Vec::new() }
}

/// Returns the `quorate` commands in inline code outside fenced blocks, with their line numbers.
pub fn inline_commands(page: &str) -> BTreeSet<(usize, String)> {
    let mut found = BTreeSet::new();
    let mut in_block = false;
    for (index, line) in page.lines().enumerate() {
        if line.starts_with("```") {
            in_block = !in_block;
        }
        if in_block {
            continue;
        }
        let spans = line.split('`').skip(1).step_by(2);
        let commands = spans.filter(|span| span.starts_with("quorate "));
        found.extend(commands.map(|span| (index + 1, span.replace('\\', ""))));
    }
    found
}

/// Returns the lines with everything that varies between runs masked: revisions, lease IDs, times, ages and
/// column widths.
pub fn masked(text: &str) -> Vec<String> {
    let lines = text.lines().map(|line| {
        let words = line.split_whitespace().map(mask_word);
        let words: Vec<_> = words.collect();
        words.join(" ").replace("…s old", "… s old")
    });
    lines.filter(|line| !line.is_empty()).collect()
}

fn mask_word(word: &str) -> String {
    if is_time(word) {
        return "<time>".to_owned();
    }
    let mut masked = String::new();
    let mut run = String::new();
    for character in word.chars().chain(['\n']) {
        if character.is_ascii_hexdigit() {
            run.push(character);
            continue;
        }
        masked.push_str(&mask_digits(&run));
        run.clear();
        masked.push(character);
    }
    masked.pop();
    // An age, such as "42.0 s".
    match word.split_once('.') {
        Some((whole, tenth)) if is_number(whole) && tenth.len() == 1 && is_number(tenth) => {
            "<seconds>".to_owned()
        }
        _ => masked,
    }
}

fn mask_digits(run: &str) -> String {
    if run.len() >= REVISION_DIGITS_MIN && is_number(run) {
        return "<revision>".to_owned();
    }
    match run.len() {
        LEASE_ID_DIGITS => "<lease>".to_owned(),
        _ => run.to_owned(),
    }
}

fn is_number(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Whether the word looks like an RFC 3339 timestamp.
fn is_time(word: &str) -> bool {
    word.len() >= "2026-01-01T00:00:00Z".len()
        && word.as_bytes()[4] == b'-'
        && word.as_bytes()[10] == b'T'
        && word.ends_with('Z')
}

#[test]
fn page_is_parsed_as_terminal_session() {
    let page = "Words.\n```\n$ cat a.yaml\na: 1\n$ quorate watch a &\n# no node answers\n```\n\
                `quorate get \\| x` and `put`\n```rust\n$ no command\n```\n";
    let shown = |line, text: &str, is_background, output: &[&str]| {
        Step::Command(ShownCommand {
            line,
            text: text.to_owned(),
            is_background,
            output: output.iter().map(|line| (*line).to_owned()).collect(),
        })
    };
    let expected = [
        shown(3, "cat a.yaml", false, &["a: 1"]),
        shown(5, "quorate watch a", true, &[]),
        Step::Comment("no node answers".to_owned()),
    ];
    assert_eq!(steps(page).unwrap(), expected);
    let named = inline_commands(page);
    assert_eq!(named.into_iter().collect::<Vec<_>>(), [(8, "quorate get | x".to_owned())]);
    assert!(steps("```\nno command\n```\n").is_err());
}

#[test]
fn only_run_dependent_output_is_masked() {
    for (text, expected) in [
        ("step 2 at revision 1762000000000000", "step 2 at revision <revision>"),
        ("put  app/a = 70000", "put app/a = 70000"),
        ("00000000000000c7", "<lease>"),
        ("backup=1762000000000000", "backup=<revision>"),
        ("1 2026-11-29T03:49:49.120Z ann", "1 <time> ann"),
        ("copy, 42.0 s old", "copy, <seconds> s old"),
        ("decade 12.34", "decade 12.34"),
    ] {
        assert_eq!(masked(text), [expected], "{text}");
    }
}
