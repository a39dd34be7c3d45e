//! Lenient PEM parsing. Accepts Windows line endings, a byte-order mark, UTF-16, whitespace around
//! lines, and several certificates in one file.
//!
//! Reading files is in `files`, and parsing certificate fields in `certificate`.

use rustls_pki_types::pem::{Error, PemObject};
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use crate::error::Problem;

const BEGIN: &str = "-----BEGIN ";
/// The first bytes of a DER file: a sequence with a two-byte length.
const DER_BEGIN: [u8; 2] = [0x30, 0x82];

/// All certificates of a file, in their order; at least one.
pub(crate) fn certificates(bytes: &[u8]) -> Result<Vec<CertificateDer<'static>>, Problem> {
    let text = text(bytes)?;
    let found: Result<Vec<_>, Error> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    let found = found.map_err(problem)?;
    if found.is_empty() {
        return Err(wrong_block_error("certificate", &text));
    }
    Ok(found)
}

/// The first private key of a file.
pub(crate) fn private_key(bytes: &[u8]) -> Result<PrivateKeyDer<'static>, Problem> {
    let text = text(bytes)?;
    PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|error| match error {
        // The legacy format has a header, `Proc-Type: 4,ENCRYPTED`, that is not base64.
        _ if text.contains("ENCRYPTED") => Problem::Encrypted,
        Error::NoItemsFound => wrong_block_error("private key", &text),
        error => problem(error),
    })
}

/// Decodes the text and normalizes line endings and whitespace.
pub(crate) fn text(bytes: &[u8]) -> Result<String, Problem> {
    // A byte-order mark overrides UTF-8. Invalid characters become U+FFFD, which is harmless in the comments
    // between blocks, and an error inside one.
    let (text, ..) = encoding_rs::UTF_8.decode(bytes);
    if !text.contains(BEGIN) {
        return Err(if text.trim().is_empty() {
            Problem::Empty
        } else {
            Problem::NotPem { is_der: bytes.starts_with(&DER_BEGIN) }
        });
    }
    // Concatenated files may have a byte-order mark, or no line break, before a block.
    let text = text.replace("----------BEGIN ", "-----\n-----BEGIN ");
    let lines = text.split(['\n', '\r', '\u{feff}']).map(str::trim);
    Ok(lines.filter(|line| !line.is_empty()).flat_map(|line| [line, "\n"]).collect())
}

fn problem(error: Error) -> Problem {
    match error {
        Error::MissingSectionEnd { .. } => Problem::Truncated,
        Error::IllegalSectionStart { line } => {
            let line = String::from_utf8_lossy(&line);
            Problem::Corrupt(format!("invalid line {:?}", line.trim()))
        }
        Error::Base64Decode(_) => Problem::Corrupt("a block is not base64".to_owned()),
        error => Problem::Corrupt(error.to_string()),
    }
}

/// Builds an error that lists the block types found instead of `expected`.
fn wrong_block_error(expected: &'static str, text: &str) -> Problem {
    let blocks = text.lines().filter_map(|line| line.strip_prefix(BEGIN));
    let mut found: Vec<&str> = blocks.map(|block| block.trim_end_matches('-')).collect();
    found.dedup();
    Problem::WrongBlockType { expected, found: found.join(", ") }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn pem() -> (String, String) {
        let generated = rcgen::generate_simple_self_signed(vec!["a".to_owned()]).unwrap();
        (generated.cert.pem(), generated.signing_key.serialize_pem())
    }

    #[test]
    fn common_encodings_and_line_endings_are_accepted() {
        let (certificate, key) = pem();
        let (second, _) = pem();
        let two = format!("{certificate}{second}");
        let wide = |text: &str, order: fn(u16) -> [u8; 2], mark: [u8; 2]| -> Vec<u8> {
            let units = text.encode_utf16().flat_map(order);
            mark.into_iter().chain(units).collect()
        };
        for bytes in [
            two.clone().into_bytes(),
            two.replace('\n', "\r\n").into_bytes(),
            two.replace('\n', "\r").into_bytes(),
            format!("\u{feff}{two}").into_bytes(),
            two.replace('\n', "  \n   ").into_bytes(),
            format!("Subject: a\n\n{}", two.replace("-----BEGIN", "\n\n-----BEGIN")).into_bytes(),
            two.trim_end().as_bytes().to_vec(),
            format!("\u{feff}{certificate}\u{feff}{second}").into_bytes(),
            format!("{}{second}", certificate.trim_end()).into_bytes(),
            format!("{key}{two}").into_bytes(),
            [&b"friendlyName: caf\xe9\n"[..], two.as_bytes()].concat(),
            wide(&two, u16::to_le_bytes, [0xff, 0xfe]),
            wide(&two, u16::to_be_bytes, [0xfe, 0xff]),
        ] {
            let text = String::from_utf8_lossy(&bytes).into_owned();
            assert_eq!(certificates(&bytes).unwrap().len(), 2, "{text:?}");
        }
        let key = format!("\u{feff}{}", key.replace('\n', "\r\n"));
        private_key(key.as_bytes()).unwrap();
    }

    #[test]
    fn invalid_files_report_their_cause() {
        let (certificate, key) = pem();
        let half = &certificate[..certificate.len() / 2];
        let garbled = certificate.replacen("MII", "M!!", 1);
        let der = certificates(certificate.as_bytes()).unwrap();
        let unmarked: Vec<u8> = certificate.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let lone_surrogate =
            [&b"\xff\xfe"[..], &unmarked[..100], b"\x00\xdc", &unmarked[100..]].concat();
        for (bytes, cause) in [
            (&b""[..], "is empty"),
            (b" \r\n", "is empty"),
            (b"hello", "is not PEM"),
            (b"\xff\xfe", "is empty"),
            (b"\xff\xfe\xff", "is not PEM"),
            (&unmarked, "UTF-16 with a byte-order mark"),
            (&lone_surrogate, "not base64"),
            (&der[0], "is not PEM"),
            (half.as_bytes(), "is truncated"),
            (garbled.as_bytes(), "not base64"),
            (key.as_bytes(), "contains no certificate, only PRIVATE KEY"),
            (b"-----BEGIN CERTIFICATE\n", "is corrupt"),
        ] {
            let refused = certificates(bytes).unwrap_err().to_string();
            assert!(refused.contains(cause), "{refused:?}, not {cause:?}");
        }
        let locked = key.replace("PRIVATE", "ENCRYPTED PRIVATE");
        let legacy = key.replacen("KEY-----\n", "KEY-----\nProc-Type: 4,ENCRYPTED\n\n", 1);
        for (text, cause) in [
            (locked.as_str(), "passphrase"),
            (&legacy, "passphrase"),
            (&certificate, "contains no private key, only CERTIFICATE"),
        ] {
            let refused = private_key(text.as_bytes()).unwrap_err().to_string();
            assert!(refused.contains(cause), "{refused:?}, not {cause:?}");
        }
    }
}
