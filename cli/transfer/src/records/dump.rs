//! Reads the JSON dumps of other stores: the output of `consul kv export` and of `etcdctl get -w json`.
//!
//! A dump is read twice, one entry at a time, so that an invalid or truncated one imports nothing.

use std::collections::BTreeMap;
use std::io;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::json_stream::{JsonStream, malformed};
use super::{Record, RecordOptions, Records, ValueEncoding, invalid, read_error};
use crate::error::TransferError;
use crate::fields::ParsedLine;
use crate::input::{Input, Text};

/// The members of etcd's `RangeResponse`.
const ETCD_MEMBERS: [&str; 4] = ["header", "kvs", "more", "count"];

/// The fields of Consul's entries that an import ignores, in lower case.
const CONSUL_METADATA: [&str; 6] =
    ["namespace", "partition", "session", "lockindex", "createindex", "modifyindex"];

/// The program that wrote a dump.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Format {
    Consul,
    Etcd,
}

impl Format {
    /// Recognizes a dump by its start. `None` for any other file.
    pub(super) fn detect(input: &Input) -> Result<Option<Self>, TransferError> {
        let mut stream = JsonStream::new(input.text()?);
        if stream.expect(b'[').is_ok() {
            return Ok(matches!(stream.peek(), Ok(Some(b'{' | b']'))).then_some(Self::Consul));
        }
        let first = stream.expect(b'{').and_then(|()| stream.next_member()).ok().flatten();
        Ok(first.filter(|name| ETCD_MEMBERS.contains(&name.as_str())).map(|_| Self::Etcd))
    }

    const fn command(self) -> &'static str {
        match self {
            Self::Consul => "consul kv export",
            Self::Etcd => "etcdctl get -w json",
        }
    }
}

/// Consul's HTTP API capitalizes the names, and writes `null` for an empty value.
#[derive(Deserialize)]
struct ConsulEntry {
    #[serde(alias = "Key")]
    key: String,
    #[serde(alias = "Flags")]
    flags: Option<u64>,
    /// Required, or else a list of other records would erase the stored values.
    #[serde(alias = "Value", deserialize_with = "Option::deserialize")]
    value: Option<String>,
    #[serde(flatten)]
    others: BTreeMap<String, IgnoredAny>,
}

/// etcd omits empty values and zeros. Its JSON gateway writes numbers as strings.
#[derive(Deserialize)]
struct EtcdEntry {
    key: String,
    value: Option<String>,
    lease: Option<serde_json::Value>,
}

/// One key of a dump.
struct Entry {
    key: Bytes,
    value: Bytes,
    /// Consul's flags, which are not imported. Only they identify a list as Consul's.
    flags: Option<u64>,
    /// Whether it has an etcd lease. A dump lacks the lease's TTL, so the key would never be deleted.
    is_leased: bool,
}

/// What the validation of a dump has found.
struct Findings {
    /// What the user should know.
    notices: Vec<String>,
    is_from_consul: bool,
}

fn decode(field: &str, text: &str) -> io::Result<Bytes> {
    let bytes = STANDARD.decode(text).map_err(|_| malformed(format!("`{field}` is not base64")))?;
    Ok(bytes.into())
}

/// Decodes a value of a list. Only `flags` identify Consul's format, and a plain value such as `8080` is valid
/// base64 too.
fn list_value(text: String, encoding: Option<ValueEncoding>) -> io::Result<Bytes> {
    match encoding {
        Some(ValueEncoding::Base64) => decode("value", &text),
        Some(ValueEncoding::Text) => Ok(text.into()),
        None if text.is_empty() => Ok(Bytes::new()),
        None => Err(malformed(
            "it has no `flags`, so `value` may or may not be base64; \
             use --value-encoding base64 or --value-encoding text",
        )),
    }
}

/// One pass over a dump.
struct DumpReader {
    stream: JsonStream<Text>,
    format: Format,
    /// Whether the stream is inside the list of entries.
    is_in_list: bool,
    /// The number of the current entry, counted from 1.
    number: u64,
    /// Whether etcd reported that the range has more keys than the dump.
    has_more: bool,
    /// The user's choice for the values of a list.
    value_encoding: Option<ValueEncoding>,
}

impl DumpReader {
    fn start(text: Text, format: Format, options: &RecordOptions) -> io::Result<Self> {
        let stream = JsonStream::new(text);
        let mut reader = Self {
            stream,
            format,
            is_in_list: false,
            number: 0,
            has_more: false,
            value_encoding: options.value_encoding,
        };
        reader.stream.expect(if format == Format::Consul { b'[' } else { b'{' })?;
        reader.is_in_list = format == Format::Consul || reader.find_etcd_list()?;
        Ok(reader)
    }

    /// Reads the members of etcd's response up to the first entry. Returns `false` at the response's end.
    fn find_etcd_list(&mut self) -> io::Result<bool> {
        while let Some(name) = self.stream.next_member()? {
            match name.as_str() {
                "kvs" => return self.stream.expect(b'[').map(|()| true),
                "more" => self.has_more = self.stream.value()?,
                "header" | "count" => _ = self.stream.value::<IgnoredAny>()?,
                _ => return Err(malformed(format!("unknown field `{name:.40}`"))),
            }
        }
        Ok(false)
    }

    fn next_entry(&mut self) -> io::Result<Option<Entry>> {
        while self.is_in_list {
            if self.stream.has_item(b']')? {
                self.number += 1;
                let entry = self.read_entry();
                let number = self.number;
                return entry.map(Some).map_err(|it| malformed(format!("entry {number}: {it}")));
            }
            self.is_in_list = self.format == Format::Etcd && self.find_etcd_list()?;
        }
        match self.stream.peek()? {
            Some(_) => Err(malformed("text follows the end of the JSON document")),
            None => Ok(None),
        }
    }

    fn read_entry(&mut self) -> io::Result<Entry> {
        Ok(match self.format {
            Format::Consul => {
                let ConsulEntry { key, flags, value, others } = self.stream.value()?;
                let is_metadata = |name: &str| {
                    flags.is_some() && CONSUL_METADATA.contains(&&*name.to_lowercase())
                };
                if let Some(name) = others.keys().find(|name| !is_metadata(name)) {
                    return Err(malformed(format!(
                        "unknown field `{name:.40}`; a list has only `key` and `value`. For expiries or whole \
                         records, use a .jsonl file"
                    )));
                }
                let encoding = self.value_encoding.or(flags.map(|_| ValueEncoding::Base64));
                let value = list_value(value.unwrap_or_default(), encoding)?;
                Entry { key: key.into(), value, flags, is_leased: false }
            }
            Format::Etcd => {
                let EtcdEntry { key, value, lease } = self.stream.value()?;
                let key = decode("key", &key)?;
                let value = decode("value", &value.unwrap_or_default())?;
                Entry {
                    key,
                    value,
                    flags: None,
                    is_leased: lease.is_some_and(|id| id != 0 && id != "0"),
                }
            }
        })
    }
}

/// Reads all of a dump.
fn validate(text: Text, format: Format, options: &RecordOptions) -> io::Result<Findings> {
    let mut reader = DumpReader::start(text, format, options)?;
    let (mut has_values, mut is_from_consul, mut with_metadata) = (false, false, 0_u64);
    while let Some(entry) = reader.next_entry()? {
        has_values |= !entry.value.is_empty();
        is_from_consul |= entry.flags.is_some();
        with_metadata += u64::from(entry.is_leased || entry.flags.is_some_and(|it| it != 0));
    }
    // The import would replace the stored values with empty ones.
    if format == Format::Etcd && reader.number > 0 && !has_values {
        return Err(malformed("no key has a value; run etcdctl without --keys-only"));
    }
    let mut notices = Vec::new();
    if with_metadata > 0 {
        notices.push(match format {
            Format::Consul => format!("the flags of {with_metadata} key(s) are not imported"),
            Format::Etcd => {
                format!("{with_metadata} key(s) with a lease are skipped; a snapshot keeps leases")
            }
        });
    }
    if reader.has_more {
        notices.push("the file has only some keys of its range: etcdctl had a --limit".to_owned());
    }
    if format == Format::Etcd {
        notices.push("etcd clients do not see these keys; for them, import a snapshot".to_owned());
    }
    Ok(Findings { notices, is_from_consul })
}

/// Opens and validates a dump.
///
/// # Errors
///
/// [`TransferError::InvalidRecords`] if it is invalid.
pub(super) fn open(
    input: &Input,
    format: Format,
    options: &RecordOptions,
) -> Result<Records, TransferError> {
    let path = input.name();
    if options.key_field.is_some() || options.has_table_options() {
        return Err(invalid(path, "options for records need a .jsonl, .ndjson, .csv or .tsv file"));
    }
    let refuse = |error| {
        let expected = match options.value_encoding {
            Some(_) => "list of keys and values".to_owned(),
            None => format!("output of `{}`", format.command()),
        };
        invalid(path, format!("invalid {expected}: {error}"))
    };
    let Findings { notices, is_from_consul } =
        validate(input.text()?, format, options).map_err(refuse)?;
    let mut remaining = Some(DumpReader::start(input.text()?, format, options).map_err(refuse)?);
    let records = std::iter::from_fn(move || {
        let mut reader = remaining.take()?;
        let mut entries = std::iter::from_fn(|| reader.next_entry().transpose());
        let entry =
            entries.find(|entry| !entry.as_ref().is_ok_and(|it| it.is_leased))?.map_err(read_error);
        let parsed =
            entry.map(|it| ParsedLine { key: it.key, content: it.value.into(), left_out: 0 });
        let line = reader.number;
        remaining = parsed.is_ok().then_some(reader);
        Some(Record { line, parsed })
    });
    Ok(Records {
        records: Box::new(records),
        notices,
        unit: "entry",
        has_directory_keys: is_from_consul,
    })
}

#[cfg(test)]
mod tests {
    use std::io::{BufReader, Read};

    use super::*;
    use crate::records::plain;

    const CONSUL: &str = r#"[
    {"key": "app/", "flags": 0, "value": ""},
    {"key": "app/\"ö\\],", "flags": 42, "value": "/wA=", "namespace": "default"}
]
"#;
    const ETCD: &str = r#"{"header":{"cluster_id":14841639068965178418,"revision":3},
"kvs":[{"key":"YXBwLw==","create_revision":2,"mod_revision":2,"version":1},
{"key":"YXBwLyLDtlxdLA==","version":1,"value":"/wA=","lease":0},
{"key":"bG9jaw==","value":"dg==","lease":7}],"more":true,"count":4}
"#;

    fn read(content: impl AsRef<[u8]>) -> Result<(Vec<ParsedLine>, String), String> {
        read_as(content, None)
    }

    fn read_as(
        content: impl AsRef<[u8]>,
        value_encoding: Option<ValueEncoding>,
    ) -> Result<(Vec<ParsedLine>, String), String> {
        let options = RecordOptions { value_encoding, ..RecordOptions::default() };
        let file = tempfile::NamedTempFile::with_suffix(".json").unwrap();
        std::fs::write(&file, content).unwrap();
        let opened = crate::records::open(&file.path().into(), &options);
        let Records { records, notices, .. } = opened.map_err(|error| error.to_string())?;
        Ok((records.map(|it| it.parsed.unwrap()).collect(), notices.join("\n")))
    }

    #[test]
    fn saved_forms_of_both_dumps_give_the_same_keys() {
        let expected = [("app/", &b""[..]), ("app/\"ö\\],", b"\xff\0")].map(|(key, value)| {
            ParsedLine { key: key.into(), content: Bytes::from(value).into(), left_out: 0 }
        });
        for text in [CONSUL, ETCD] {
            let sorted = serde_json::from_str::<serde_json::Value>(text).unwrap();
            let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
            for content in [
                text.as_bytes().to_vec(),
                sorted.to_string().into_bytes(),
                format!("\n{sorted:#}").into_bytes(),
                windows.as_bytes().to_vec(),
                windows.encode_utf16().flat_map(u16::to_le_bytes).collect(),
                windows.encode_utf16().flat_map(u16::to_be_bytes).collect(),
            ] {
                assert_eq!(read(content).unwrap().0, expected);
            }
        }
        for empty in ["[]", r#"{"header":{"revision":1}}"#] {
            assert!(read(empty).unwrap().0.is_empty());
        }
    }

    #[test]
    fn null_is_an_empty_value() {
        let expected = [("a", "v"), ("b", "")].map(|(key, value)| plain(key.into(), value.into()));
        for text in [
            r#"[{"key":"a","flags":0,"value":"dg=="},{"key":"b","flags":null,"value":null}]"#,
            r#"[{"LockIndex":0,"Key":"a","Flags":0,"Value":"dg=="},{"Key":"b","Value":null}]"#,
            r#"{"kvs":[{"key":"YQ==","value":"dg=="},{"key":"Yg==","value":null}]}"#,
        ] {
            assert_eq!(read(text).unwrap().0, expected, "{text}");
        }
    }

    #[test]
    fn an_option_decides_whether_a_list_without_flags_is_base64() {
        let list = r#"[{"key":"a","value":"ZERO"}]"#;
        assert!(read(list).unwrap_err().contains("--value-encoding base64"));
        for (encoding, value) in [(ValueEncoding::Base64, "dDN"), (ValueEncoding::Text, "ZERO")] {
            let expected = [plain("a".into(), value.into())];
            assert_eq!(read_as(list, Some(encoding)).unwrap().0, expected);
            assert!(read_as(ETCD, Some(encoding)).unwrap_err().contains("only to a JSON list"));
        }
        let error = read_as(list.replace("ZERO", "a b"), Some(ValueEncoding::Base64)).unwrap_err();
        assert!(error.contains("entry 1: `value` is not base64"), "{error}");
    }

    #[test]
    fn a_plain_list_has_no_other_fields() {
        for entry in [r#""ttl":5"#, r#""namespace":"n""#, r#""flags":0,"ttl":5"#] {
            let list = format!(r#"[{{"key":"a","value":"v",{entry}}}]"#);
            let error = read_as(list, Some(ValueEncoding::Text)).unwrap_err();
            assert!(error.contains("entry 1: unknown field"), "{error}");
        }
    }

    #[test]
    fn utf_16_without_a_mark_is_refused() {
        let unmarked: Vec<u8> = CONSUL.encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert!(read(unmarked).unwrap_err().contains("UTF-16 without a byte-order mark"));
    }

    #[test]
    fn what_is_not_imported_is_reported() {
        assert_eq!(read(CONSUL).unwrap().1, "the flags of 1 key(s) are not imported");
        let notices = read(ETCD).unwrap().1;
        assert!(notices.contains("1 key(s) with a lease") && notices.contains("--limit"));
    }

    #[test]
    fn a_truncated_dump_imports_nothing() {
        for text in [CONSUL, ETCD].map(|text| text.trim().as_bytes()) {
            for length in 0..text.len() {
                assert!(read(&text[..length]).is_err(), "{length}");
            }
        }
    }

    #[test]
    fn errors_name_the_entry_and_the_cause() {
        for (content, expected) in [
            (r#"[{"key":"a","value":"text"}]"#, "entry 1: it has no `flags`"),
            (r#"[{"key":"a","value":"dg=="}]"#, "entry 1: it has no `flags`"),
            (r#"[{"key":"a","value":"plain text"}]"#, "--value-encoding text"),
            (r#"[{"key":"a","name":"dg=="}]"#, "entry 1: missing field `value`"),
            (&CONSUL.replace("/wA=", "plain text"), "entry 2: `value` is not base64"),
            (&CONSUL.replace("},", "}"), "entry 1: trailing characters"),
            (&ETCD.repeat(2), "text follows the end"),
            (r#"{"header":{},"kvs":[{"key":"YQ=="}],"count":1}"#, "--keys-only"),
            (r#"{"header":{},"members":[]}"#, "unknown field `members`"),
            (r#"{"port":80}"#, "neither a directory nor"),
            ("[section]", "neither a directory nor"),
        ] {
            let error = read(content).unwrap_err();
            assert!(error.contains(expected), "{content}: {error}");
        }
    }

    #[test]
    fn an_endless_entry_is_refused() {
        let mut stream = JsonStream::new(BufReader::new(b"\"".chain(io::repeat(b'a'))));
        assert!(stream.value::<String>().unwrap_err().to_string().contains("longer than"));
    }
}
