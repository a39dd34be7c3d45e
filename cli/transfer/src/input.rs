//! The input of an import. Its readers need several passes, so a pipe or a gzip file is first copied to a
//! temporary file. The copy has no name, so it cannot outlive the process.

use std::fs::File;
use std::io::{self, BufReader, Read, Seek, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use flate2::read::MultiGzDecoder;
use quorate_documents::TextReader;

use crate::error::TransferError;
use crate::records::invalid;
use crate::zip::is_zip;

/// Maximum size of a temporary copy: twice the largest database that etcd recommends.
const COPY_MAX_BYTES: u64 = 16 << 30;
/// Maximum ratio of a copy's size to that of its compressed form, against decompression bombs.
const RATIO_MAX: u64 = 100;
/// Up to this size any ratio is accepted, because a small database consists mostly of empty pages.
pub(crate) const ANY_RATIO_MAX_BYTES: u64 = 256 << 20;
pub(crate) const BUFFER_BYTES: usize = 64 << 10;

const GZIP_MAGIC: &[u8] = b"\x1f\x8b";
const ZIP_MAGIC: &[u8] = b"PK\x03\x04";
/// Other compressed formats, by their first bytes, and the programs that read them.
const OTHER_COMPRESSORS: [(&[u8], &str); 3] =
    [(b"\x28\xb5\x2f\xfd", "zstd"), (b"\xfd7zXZ", "xz"), (b"BZh91AY", "bzip2")];
const MAGIC_MAX_BYTES: u64 = 8;

/// The maximum size to which compressed data of this size may expand.
pub(crate) fn unpacked_max_bytes(packed_bytes: u64) -> u64 {
    packed_bytes.saturating_mul(RATIO_MAX).clamp(ANY_RATIO_MAX_BYTES, COPY_MAX_BYTES)
}

/// Decoded text.
pub(crate) type Text = BufReader<TextReader<File>>;

/// A directory, or a file that can be read several times, by one reader at a time.
#[derive(Clone, Debug)]
pub struct Input {
    name: PathBuf,
    copy: Option<Arc<File>>,
}

/// The file or directory as it is.
impl From<&Path> for Input {
    fn from(path: &Path) -> Self {
        Self { name: path.to_owned(), copy: None }
    }
}

impl Input {
    /// Opens a path, or standard input for `-`. Blocks until it has read all of a pipe or a gzip file.
    ///
    /// # Errors
    ///
    /// [`TransferError::File`] if opening or copying fails; [`TransferError::InvalidRecords`] if a pipe is empty,
    /// or compressed data is corrupt, too large, or in another format than gzip.
    pub fn open(path: &Path) -> Result<Self, TransferError> {
        if path == Path::new("-") || path == Path::new("/dev/stdin") {
            return Self::from_stream(Path::new("standard input"), io::stdin(), COPY_MAX_BYTES);
        }
        let failed = |error| TransferError::file("import", path, error);
        let kind = std::fs::metadata(path).map_err(failed)?.file_type();
        if kind.is_fifo() {
            return Self::from_stream(path, File::open(path).map_err(failed)?, COPY_MAX_BYTES);
        }
        let input = Self::from(path);
        if kind.is_file() { input.decompressed() } else { Ok(input) }
    }

    fn from_stream(name: &Path, stream: impl Read, max_bytes: u64) -> Result<Self, TransferError> {
        Self::copy(name, stream, max_bytes)?.decompressed()
    }

    /// Returns the content of a gzip file, or any other file as it is.
    fn decompressed(self) -> Result<Self, TransferError> {
        let failed = |error| TransferError::file("read", &self.name, error);
        let (mut file, mut start) = (self.file()?, Vec::new());
        (&file).take(MAGIC_MAX_BYTES).read_to_end(&mut start).map_err(failed)?;
        if let Some((_, program)) = OTHER_COMPRESSORS.iter().find(|it| start.starts_with(it.0)) {
            let problem = format!("only gzip is read; use `{program} -dc FILE | quorate import -`");
            return Err(invalid(&self.name, problem));
        }
        if start.starts_with(ZIP_MAGIC) && !is_zip(&self.name) {
            return Err(invalid(&self.name, "it is a zip archive; extract it first".to_owned()));
        }
        if !start.starts_with(GZIP_MAGIC) {
            return Ok(self);
        }
        file.rewind().map_err(failed)?;
        let max_bytes = unpacked_max_bytes(file.metadata().map_err(failed)?.len());
        Self::copy(&self.name, MultiGzDecoder::new(file), max_bytes)
    }

    fn copy(name: &Path, mut source: impl Read, max_bytes: u64) -> Result<Self, TransferError> {
        let dir = std::env::temp_dir();
        let failed = |error| TransferError::file("copy the input to", &dir, error);
        let unreadable = |error| invalid(name, format!("it is corrupt or truncated: {error}"));
        let mut copy = tempfile::tempfile_in(&dir).map_err(failed)?;
        let (mut buffer, mut size_bytes) = (vec![0; BUFFER_BYTES], 0);
        while let length @ 1.. = source.read(&mut buffer).map_err(unreadable)? {
            size_bytes += length as u64;
            if size_bytes > max_bytes {
                let problem =
                    format!("it exceeds {max_bytes} bytes; save it as an uncompressed file first");
                return Err(invalid(name, problem));
            }
            copy.write_all(&buffer[..length]).map_err(failed)?;
        }
        // This is what a pipe delivers if its writer has failed.
        if size_bytes == 0 {
            return Err(invalid(name, "it is empty"));
        }
        Ok(Self { name: name.to_owned(), copy: Some(Arc::new(copy)) })
    }

    /// The path as the user gave it, for messages.
    pub fn name(&self) -> &Path {
        &self.name
    }

    /// A path at which the content can be opened for as long as this input exists.
    pub fn path(&self) -> PathBuf {
        let Some(copy) = &self.copy else {
            return self.name.clone();
        };
        // On macOS, opening the descriptor's path shares its offset. A regular file can always be rewound.
        let _ = (&**copy).rewind();
        format!("/dev/fd/{}", copy.as_raw_fd()).into()
    }

    /// Whether it came from a pipe or was compressed.
    pub(crate) const fn is_copy(&self) -> bool {
        self.copy.is_some()
    }

    pub(crate) fn is_dir(&self) -> bool {
        !self.is_copy() && self.name.is_dir()
    }

    pub(crate) fn is_file(&self) -> bool {
        self.is_copy() || self.name.is_file()
    }

    /// The name's extension in lower case, ignoring a final `.gz`. Empty if there is none.
    pub(crate) fn extension(&self) -> String {
        let name = self.name.to_string_lossy().to_ascii_lowercase();
        let name = Path::new(name.strip_suffix(".gz").unwrap_or(&name));
        name.extension().unwrap_or_default().to_string_lossy().into_owned()
    }

    /// Starts a pass over the content.
    pub(crate) fn text(&self) -> Result<Text, TransferError> {
        Ok(BufReader::new(TextReader::new(self.file()?)))
    }

    fn file(&self) -> Result<File, TransferError> {
        let file = match &self.copy {
            Some(copy) => (&**copy).rewind().and_then(|()| copy.try_clone()),
            None => File::open(&self.name),
        };
        file.map_err(|error| TransferError::file("open", &self.name, error))
    }
}

#[cfg(test)]
mod tests {
    use flate2::Compression;
    use flate2::read::GzEncoder;

    use super::*;
    use crate::records::{self, RecordOptions};
    use crate::{ImportOptions, marks};

    const FORMATS: [(&str, &str); 4] = [
        ("a.json", r#"[{"key":"k","flags":0,"value":"dg=="}]"#),
        ("a.json", r#"{"header":{},"kvs":[{"key":"aw==","value":"dg=="}]}"#),
        ("a.jsonl", r#"{"key":"k","value":"v"}"#),
        ("a.csv", "key,value\nk,v"),
    ];

    fn gzip(text: &str) -> Vec<u8> {
        let mut packed = Vec::new();
        GzEncoder::new(text.as_bytes(), Compression::fast()).read_to_end(&mut packed).unwrap();
        packed
    }

    fn piped(content: &[u8]) -> Result<Input, String> {
        Input::from_stream(Path::new("pipe"), content, 1000).map_err(|error| error.to_string())
    }

    #[test]
    fn every_format_is_read_from_a_pipe_and_from_gzip() {
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in FORMATS {
            let path = dir.path().join(format!("{name}.gz"));
            std::fs::write(&path, gzip(text)).unwrap();
            let members = [gzip(&text[..3]), gzip(&text[3..])].concat();
            for input in [
                Input::open(&path).unwrap(),
                piped(text.as_bytes()).unwrap(),
                piped(&members).unwrap(),
            ] {
                let records = records::open(&input, &RecordOptions::default()).unwrap().records;
                let parsed: Vec<_> = records.map(|it| it.parsed.unwrap()).collect();
                assert_eq!(parsed.len(), 1, "{text}");
                assert_eq!(parsed[0].key, "k");
                assert_eq!(parsed[0].content, bytes::Bytes::from("v").into());
            }
        }
    }

    #[test]
    fn secret_marks_survive_a_pipe() {
        let options = ImportOptions {
            input: piped(&gzip(r#"{"key":"db/password","value":"v","secret":["db/"]}"#)).unwrap(),
            prefix: "app/".into(),
            follow_links: false,
            records: RecordOptions::default(),
        };
        assert_eq!(Vec::from_iter(marks::of_import(&options).unwrap()), ["app/db/"]);
    }

    #[test]
    fn an_unusable_pipe_is_refused() {
        let packed = gzip(FORMATS[2].1);
        for length in GZIP_MAGIC.len()..packed.len() {
            assert!(piped(&packed[..length]).unwrap_err().contains("truncated"), "{length}");
        }
        assert!(piped(b"").unwrap_err().contains("it is empty"));
        assert!(piped(b"PK\x03\x04...").unwrap_err().contains("zip archive; extract it"));
        assert!(piped(&[b'a'; 1001]).unwrap_err().contains("exceeds 1000 bytes"));
        assert!(piped(b"\x28\xb5\x2f\xfd...").unwrap_err().contains("`zstd -dc FILE"));
    }
}
