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
    LastColumn,
    Reverse,
    Quit,
}

impl Key {
    fn of(sent: &[u8]) -> Option<Key> {
        match sent {
            b"\x1b[C" | b"\x1bOC" | b">" => Some(Key::NextColumn),
            b"\x1b[D" | b"\x1bOD" | b"<" => Some(Key::LastColumn),
            b"r" | b"R" => Some(Key::Reverse),
            b"q" | b"Q" => Some(Key::Quit),
            _ => None,
        }
    }
}

/// The keyboard of a terminal.
pub(super) struct Keys {
    before: Option<Termios>,
    pressed: mpsc::Receiver<Key>,
}

impl Keys {
    /// Disables line buffering and echo. If standard input is not a terminal, no keys are reported.
    pub(super) fn listen() -> Keys {
        let (sender, pressed) = mpsc::channel(KEYS_MAX);
        let before = tcgetattr(stdin()).ok();
        if let Some(before) = &before {
            let mut silent = before.clone();
            // Ctrl-C still raises a signal.
            silent.local_modes -= LocalModes::ICANON | LocalModes::ECHO;
            if tcsetattr(stdin(), OptionalActions::Now, &silent).is_ok() {
                thread::spawn(move || read(&sender));
            }
        }
        Keys { before, pressed }
    }

    /// Waits for the next key. Never returns if there is no keyboard.
    pub(super) async fn next(&mut self) -> Key {
        match self.pressed.recv().await {
            Some(key) => key,
            None => std::future::pending().await,
        }
    }
}

impl Drop for Keys {
    fn drop(&mut self) {
        if let Some(before) = &self.before {
            // A closed terminal does not need to be restored.
            let _ = tcsetattr(stdin(), OptionalActions::Now, before);
        }
    }
}

fn read(keys: &mpsc::Sender<Key>) {
    let mut sent = [0; KEY_BYTES];
    while let Ok(count @ 1..) = stdin().read(&mut sent) {
        if let Some(key) = Key::of(&sent[..count])
            && keys.blocking_send(key).is_err()
        {
            return;
        }
    }
}
