//! Terminal colours. Disabled for pipes and when `NO_COLOR` is set.

use std::fmt::Display;

use crate::cli::output::Output;

/// Whether text is coloured.
#[derive(Clone, Copy, Debug)]
pub(in crate::cli) struct Paint(bool);

/// Text and its colour. They stay apart, so that escaping the text does not affect the colour.
#[derive(Clone, Debug)]
pub(in crate::cli) struct Painted {
    /// The SGR parameter; `None`: no colour.
    pub(super) code: Option<u8>,
    pub(super) text: String,
}

impl Paint {
    pub(in crate::cli) fn for_output(output: &Output) -> Self {
        let no_color = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
        let dumb = std::env::var_os("TERM").is_some_and(|value| value == "dumb");
        Self(output.is_terminal() && !output.is_json() && !no_color && !dumb)
    }

    fn paint(self, code: u8, text: impl Display) -> Painted {
        Painted { code: self.0.then_some(code), text: text.to_string() }
    }

    pub(in crate::cli) fn added(self, text: impl Display) -> Painted {
        self.paint(32, text)
    }

    pub(in crate::cli) fn removed(self, text: impl Display) -> Painted {
        self.paint(31, text)
    }

    pub(in crate::cli) fn changed(self, text: impl Display) -> Painted {
        self.paint(33, text)
    }

    pub(in crate::cli) fn faint(self, text: impl Display) -> Painted {
        self.paint(2, text)
    }
}
