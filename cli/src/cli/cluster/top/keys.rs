//! Reads single key presses from a terminal, and restores its settings on drop.

use std::io::{Read, stdin};
use std::thread;

use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};
use tokio::sync::mpsc;

/// Maximum number of unread key presses.
const KEYS_MAX: usize = 16;
/// Maximum length of one key's escape sequence.
const KEY_BYTES: usize = 8;

/// The action that a key is bound to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Key {
    NextColumn,
    PreviousColumn,
    Reverse,
    Quit,
}

impl Key {
    fn parse(bytes: &[u8]) -> Option<Key> {
        match bytes {
            b"\x1b[C" | b"\x1bOC" | b">" => Some(Key::NextColumn),
            b"\x1b[D" | b"\x1bOD" | b"<" => Some(Key::PreviousColumn),
            b"r" | b"R" => Some(Key::Reverse),
            b"q" | b"Q" => Some(Key::Quit),
            _ => None,
        }
    }
}

/// The keyboard of a terminal.
pub(super) struct Keyboard {
    original: Option<Termios>,
    pressed: mpsc::Receiver<Key>,
}

impl Keyboard {
    /// Disables line buffering and echo. If standard input is not a terminal, no keys are reported.
    pub(super) fn listen() -> Keyboard {
        let (sender, pressed) = mpsc::channel(KEYS_MAX);
        let original = tcgetattr(stdin()).ok();
        if let Some(original) = &original {
            let mut raw = original.clone();
            // Ctrl-C still raises a signal.
            raw.local_modes -= LocalModes::ICANON | LocalModes::ECHO;
            if tcsetattr(stdin(), OptionalActions::Now, &raw).is_ok() {
                thread::spawn(move || read(&sender));
            }
        }
        Keyboard { original, pressed }
    }

    /// Waits for the next key. Never returns if there is no keyboard.
    pub(super) async fn next(&mut self) -> Key {
        match self.pressed.recv().await {
            Some(key) => key,
            None => std::future::pending().await,
        }
    }
}

impl Drop for Keyboard {
    fn drop(&mut self) {
        if let Some(original) = &self.original {
            // A closed terminal does not need to be restored.
            let _ = tcsetattr(stdin(), OptionalActions::Now, original);
        }
    }
}

fn read(keys: &mpsc::Sender<Key>) {
    let mut bytes = [0; KEY_BYTES];
    while let Ok(count @ 1..) = stdin().read(&mut bytes) {
        if let Some(key) = Key::parse(&bytes[..count])
            && keys.blocking_send(key).is_err()
        {
            return;
        }
    }
}
