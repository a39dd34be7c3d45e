//! Terminal colours. Disabled for pipes and when `NO_COLOR` is set.

use std::fmt::Display;

use crate::cli::output::Output;

/// Whether text is coloured.
#[derive(Clone, Copy, Debug)]
pub(in crate::cli) struct Paint(bool);

impl Paint {
    pub(in crate::cli) fn for_output(output: &Output) -> Self {
        let no_color = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
        let dumb = std::env::var_os("TERM").is_some_and(|value| value == "dumb");
        Self(output.is_terminal() && !output.is_json() && !no_color && !dumb)
    }

    fn paint(self, code: u8, text: impl Display) -> String {
        if self.0 {
            format!("\x1b[{code}m{text}\x1b[0m")
        } else {
            text.to_string()
        }
    }

    pub(in crate::cli) fn added(self, text: impl Display) -> String {
        self.paint(32, text)
    }

    pub(in crate::cli) fn removed(self, text: impl Display) -> String {
        self.paint(31, text)
    }

    pub(in crate::cli) fn changed(self, text: impl Display) -> String {
        self.paint(33, text)
    }

    pub(in crate::cli) fn faint(self, text: impl Display) -> String {
        self.paint(2, text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn colours_end_where_the_text_ends() {
        assert_eq!(Paint(true).added("x"), "\x1b[32mx\x1b[0m");
        assert_eq!(Paint(false).removed("x"), "x");
    }
}
