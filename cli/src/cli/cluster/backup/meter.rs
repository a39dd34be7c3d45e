//! Terminal progress bar for backups and restores.

use std::sync::atomic::{AtomicU64, Ordering};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use quorate_backup::Observer;

use crate::cli::kv::transfer::REDRAW_INTERVAL;
use crate::cli::output::table;
use crate::cli::output::terminal::write_stderr;

/// A progress bar, which is cleared on drop.
pub(super) struct ProgressMeter {
    bar: ProgressBar,
    bytes: AtomicU64,
}

impl ProgressMeter {
    /// `total` is the number of key versions to process, if known.
    pub(super) fn show(label: &'static str, total: Option<u64>) -> ProgressMeter {
        let template = match total {
            Some(_) => "{prefix} {bar:30} {human_pos}/{human_len} versions, {msg}, {eta} left",
            None => "{spinner} {prefix} {human_pos} versions, {msg} ({elapsed})",
        };
        let style = ProgressStyle::with_template(template).expect("the template is valid");
        let bar = ProgressBar::with_draw_target(total, ProgressDrawTarget::stderr())
            .with_style(style)
            .with_prefix(label);
        bar.enable_steady_tick(REDRAW_INTERVAL);
        ProgressMeter { bar, bytes: AtomicU64::new(0) }
    }
}

impl Observer for ProgressMeter {
    fn on_progress(&self, rows: u64, bytes: u64) {
        self.bar.inc(rows);
        self.bar.set_message(table::bytes(self.bytes.fetch_add(bytes, Ordering::Relaxed) + bytes));
    }

    fn on_message(&self, text: &str) {
        self.bar.suspend(|| write_stderr(&format!("{text}\n")));
    }
}

impl Drop for ProgressMeter {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}
