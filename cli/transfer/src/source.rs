//! Reads the input of an import sequentially on a separate thread: a directory's files or a file's lines.
//!
//! Memory is bounded by a byte budget, from which each item must first acquire its share.

use std::collections::HashSet;
use std::fs::File;
use std::io::Read;
use std::path::{Component, Path};
use std::sync::Arc;

use bytes::Bytes;
use quorate_types::limits::VALUE_MAX_BYTES_CAP;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use walkdir::{DirEntry, WalkDir};

use super::content::Content;
use super::error::TransferError;
use super::fields::ParsedLine;
use super::input::Input;
use super::records::{self, Format, Record, RecordOptions, Records};
use super::{jsonl, path};

/// Maximum total size of the values that an import holds in memory.
const IMPORT_BUDGET_BYTES: usize = 64 << 20;
/// Bytes per semaphore permit, chosen so that permit counts fit the semaphore.
const BUDGET_UNIT_BYTES: usize = 1024;
/// Maximum number of items to read ahead.
const ITEMS_AHEAD_MAX: usize = 4096;

/// The source and options of an import.
#[derive(Clone, Debug)]
pub struct ImportOptions {
    /// A directory or a file of records.
    pub input: Input,
    /// Prepended to each key.
    pub prefix: Bytes,
    /// Whether to follow symbolic links instead of skipping them.
    pub follow_links: bool,
    /// How a file's records become keys and values.
    pub records: RecordOptions,
}

/// The kinds of items that an import skips.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SkipKind {
    /// A symbolic link.
    SymbolicLink,
    /// A socket, pipe or device.
    SpecialFile,
    /// An empty directory, which has no corresponding key.
    EmptyDir,
    /// A key that stands for a directory in Consul.
    DirectoryKey,
    /// A key that has expired.
    Expired,
    /// The state of a configuration instance or of a running rollout.
    Transient,
}

impl SkipKind {
    /// The singular display name.
    pub const fn singular(self) -> &'static str {
        match self {
            Self::SymbolicLink => "symbolic link",
            Self::SpecialFile => "special file",
            Self::EmptyDir => "empty folder",
            Self::DirectoryKey => "directory key",
            Self::Expired => "expired key",
            Self::Transient => "instance or rollout record",
        }
    }

    /// The plural display name.
    pub const fn plural(self) -> &'static str {
        match self {
            Self::SymbolicLink => "symbolic links",
            Self::SpecialFile => "special files",
            Self::EmptyDir => "empty folders",
            Self::DirectoryKey => "directory keys",
            Self::Expired => "expired keys",
            Self::Transient => "instance or rollout records",
        }
    }
}

/// One key to import, and its share of the memory budget.
#[derive(Debug)]
pub(super) struct Item {
    pub key: Bytes,
    pub content: Content,
    pub name: String,
    pub permit: OwnedSemaphorePermit,
}

/// An event from the reader thread.
#[derive(Debug)]
pub(super) enum SourceEvent {
    Item(Item),
    Notice(String),
    Skipped { kind: SkipKind, name: String },
    LeftOut { name: String, detail: String },
    Failed { name: String, problem: String },
}

/// Counts the files in a directory or the lines in a file, or returns `None` if that fails or is a dump.
pub fn count_items(options: &ImportOptions) -> Option<u64> {
    let input = &options.input;
    if input.is_dir() {
        let files = walk(input.name(), options.follow_links)
            .filter(|entry| entry.as_ref().is_ok_and(|it| !it.file_type().is_dir()));
        return Some(files.count() as u64);
    }
    if !input.is_file() || matches!(Format::of(input, &options.records).ok()?, Format::Dump(_)) {
        return None;
    }
    let mut reader = input.text().ok()?;
    let mut lines = 0;
    while let Ok(Some(_)) = jsonl::read_line(&mut reader) {
        lines += 1;
    }
    Some(lines)
}

/// Starts reading.
///
/// # Errors
///
/// [`TransferError`] if the path does not exist or cannot be imported.
pub(super) fn open(options: ImportOptions) -> Result<mpsc::Receiver<SourceEvent>, TransferError> {
    let (input, path) = (&options.input, options.input.name());
    let lines = if input.is_file() {
        Some(records::open(input, &options.records)?)
    } else if !input.is_dir() {
        std::fs::metadata(path).map_err(|error| TransferError::file("import", path, error))?;
        return Err(TransferError::NotImportable { path: path.to_owned() });
    } else if options.records.key_field.is_some() {
        return Err(records::invalid(path, "--key-field needs a file, not a directory"));
    } else {
        None
    };
    let (sender, receiver) = mpsc::channel(ITEMS_AHEAD_MAX);
    let reader = SourceReader {
        sender,
        budget: Arc::new(Semaphore::new(IMPORT_BUDGET_BYTES / BUDGET_UNIT_BYTES)),
        runtime: Handle::current(),
    };
    tokio::task::spawn_blocking(move || {
        // `None` means that the import ended before the input did, which is not an error here.
        let _ended_early = match lines {
            Some(file) => reader.lines(&options, file),
            None => reader.dir(&options, options.input.name()),
        };
    });
    Ok(receiver)
}

/// Walks a directory recursively, skipping the internals of mounted Kubernetes volumes.
fn walk(path: &Path, follow_links: bool) -> impl Iterator<Item = Result<DirEntry, walkdir::Error>> {
    WalkDir::new(path)
        .follow_links(follow_links)
        .sort_by_file_name()
        .into_iter()
        .filter_entry(|entry| entry.depth() == 0 || !is_volume_internal(entry.path()))
        .filter(|entry| {
            !entry
                .as_ref()
                .is_ok_and(|it| it.depth() == 1 && it.file_name() == super::marks::MARKS_FILE)
        })
}

/// Kubernetes mounts a ConfigMap or Secret as links through this one to a timestamped directory, so that all
/// files change atomically.
const VOLUME_LINK: &str = "..data";

/// Whether a path is an internal entry of a volume, which its visible files link to.
fn is_volume_internal(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default();
    name.as_encoded_bytes().starts_with(b"..") && path.with_file_name(VOLUME_LINK).is_symlink()
}

/// Whether a path is a visible file or directory of a volume.
fn is_volume_entry(path: &Path) -> bool {
    let target = std::fs::read_link(path).unwrap_or_default();
    let mut parts = target.components();
    parts.next() == Some(Component::Normal(VOLUME_LINK.as_ref()))
        && parts.all(|part| matches!(part, Component::Normal(_)))
        && path.with_file_name(VOLUME_LINK).is_symlink()
}

struct SourceReader {
    sender: mpsc::Sender<SourceEvent>,
    budget: Arc<Semaphore>,
    runtime: Handle,
}

impl SourceReader {
    fn send(&self, event: SourceEvent) -> Option<()> {
        self.sender.blocking_send(event).ok()
    }

    fn fail(&self, name: String, problem: impl ToString) -> Option<()> {
        let problem = problem.to_string();
        self.send(SourceEvent::Failed { name, problem })
    }

    /// Waits until the memory budget has this many bytes available.
    fn reserve_budget(&self, size_bytes: u64) -> Option<OwnedSemaphorePermit> {
        let size_bytes = usize::try_from(size_bytes).unwrap_or(usize::MAX);
        let units = size_bytes.min(VALUE_MAX_BYTES_CAP) / BUDGET_UNIT_BYTES + 1;
        let units =
            u32::try_from(units).expect("the unit count of the largest value fits in 32 bits");
        if let Ok(permit) = Arc::clone(&self.budget).try_acquire_many_owned(units) {
            return Some(permit);
        }
        let budget = Arc::clone(&self.budget);
        self.runtime.block_on(async {
            tokio::select! {
                permit = budget.acquire_many_owned(units) => permit.ok(),
                () = self.sender.closed() => None,
            }
        })
    }

    fn dir(&self, options: &ImportOptions, path: &Path) -> Option<()> {
        let mut maybe_empty: Option<(String, usize)> = None;
        for entry in walk(path, options.follow_links) {
            let depth = match &entry {
                Ok(entry) => entry.depth(),
                Err(error) => error.depth(),
            };
            // A directory is empty if no deeper entry follows it.
            if let Some((name, dir_depth)) = maybe_empty.take()
                && depth <= dir_depth
            {
                self.skip(SkipKind::EmptyDir, name)?;
            }
            match entry {
                Err(error) => self.walk_error(options, &error)?,
                // The first entry is the directory itself, even if it was reached through a link.
                Ok(entry) if depth == 0 || entry.file_type().is_dir() => {
                    maybe_empty = Some((relative_name(options, entry.path()), depth));
                }
                Ok(entry) => self.entry(options, &entry)?,
            }
        }
        match maybe_empty {
            Some((name, _)) => self.skip(SkipKind::EmptyDir, name),
            None => Some(()),
        }
    }

    fn skip(&self, kind: SkipKind, name: String) -> Option<()> {
        self.send(SourceEvent::Skipped { kind, name })
    }

    fn walk_error(&self, options: &ImportOptions, error: &walkdir::Error) -> Option<()> {
        let name = error.path().map_or_else(
            || options.input.name().display().to_string(),
            |path| relative_name(options, path),
        );
        match error.io_error() {
            Some(cause) => self.fail(name, cause),
            None => self.fail(name, "a symbolic link points to one of its parent directories"),
        }
    }

    fn entry(&self, options: &ImportOptions, entry: &DirEntry) -> Option<()> {
        let name = relative_name(options, entry.path());
        let mut kind = entry.file_type();
        if kind.is_symlink() {
            if !is_volume_entry(entry.path()) {
                return self.skip(SkipKind::SymbolicLink, name);
            }
            kind = match std::fs::metadata(entry.path()) {
                Ok(metadata) if metadata.is_dir() => return self.dir(options, entry.path()),
                Ok(metadata) => metadata.file_type(),
                Err(error) => return self.fail(name, error),
            };
        }
        if !kind.is_file() {
            return self.skip(SkipKind::SpecialFile, name);
        }
        let relative = entry.path().strip_prefix(options.input.name()).ok();
        let Some(key) = relative.and_then(|it| path::path_to_key(&options.prefix, it)) else {
            return self.fail(name, "not a plain relative path");
        };
        let size_bytes = match std::fs::metadata(entry.path()) {
            Ok(metadata) => metadata.len(),
            Err(error) => return self.fail(name, error),
        };
        if size_bytes > VALUE_MAX_BYTES_CAP as u64 {
            return self.fail(name, too_long(size_bytes));
        }
        let permit = self.reserve_budget(size_bytes)?;
        match read_value(entry.path()) {
            Err(problem) => self.fail(name, problem),
            Ok(value) => {
                self.send(SourceEvent::Item(Item { key, content: value.into(), name, permit }))
            }
        }
    }

    fn lines(&self, options: &ImportOptions, file: Records) -> Option<()> {
        for notice in file.notices {
            self.send(SourceEvent::Notice(notice))?;
        }
        let mut seen: HashSet<Bytes> = HashSet::new();
        let (path, unit) = (options.input.name().display().to_string(), file.unit);
        for Record { line, parsed } in file.records {
            let name = format!("{path} {unit} {line}");
            match parsed {
                Err(error) => self.fail(name, error)?,
                Ok(ParsedLine { key, content, .. })
                    if file.has_directory_keys
                        && key.ends_with(b"/")
                        && content.size_bytes() == 0 =>
                {
                    self.skip(SkipKind::DirectoryKey, path::display_key(&key).to_string())?;
                }
                Ok(parsed) => {
                    let ParsedLine { key, content, left_out } = parsed;
                    let key = prefixed(&options.prefix, key);
                    let permit = self.reserve_budget(key.len() as u64 + content.size_bytes())?;
                    // Puts run concurrently, so either of two values for one key could win.
                    if !seen.insert(key.clone()) {
                        let key = path::display_key(&key);
                        self.fail(
                            name,
                            format!("key {key:?} already appears in an earlier {unit}"),
                        )?;
                        continue;
                    }
                    if left_out > 0 {
                        let detail = format!(
                            "{left_out} concurrent value(s) of the key are not in the line; \
                             `quorate export` writes them"
                        );
                        let name = name.clone();
                        self.send(SourceEvent::LeftOut { name, detail })?;
                    }
                    self.send(SourceEvent::Item(Item { key, content, name, permit }))?;
                }
            }
        }
        Some(())
    }
}

fn prefixed(prefix: &[u8], key: Bytes) -> Bytes {
    if prefix.is_empty() {
        return key;
    }
    Bytes::from([prefix, &key].concat())
}

fn relative_name(options: &ImportOptions, path: &Path) -> String {
    let relative = path.strip_prefix(options.input.name()).unwrap_or(path);
    if relative.as_os_str().is_empty() {
        return options.input.name().display().to_string();
    }
    relative.display().to_string()
}

fn too_long(size_bytes: u64) -> String {
    format!("size of {size_bytes} bytes exceeds the value limit of {VALUE_MAX_BYTES_CAP}")
}

fn read_value(path: &Path) -> Result<Bytes, String> {
    let mut value = Vec::new();
    let limit_bytes = VALUE_MAX_BYTES_CAP as u64;
    File::open(path)
        .and_then(|file| file.take(limit_bytes + 1).read_to_end(&mut value))
        .map_err(|error| error.to_string())?;
    if value.len() as u64 > limit_bytes {
        return Err(too_long(value.len() as u64));
    }
    Ok(Bytes::from(value))
}
