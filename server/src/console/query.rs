//! Parses URL query strings. Keys may contain any bytes, percent-encoded as `%XX` where necessary.

use bytes::Bytes;
use percent_encoding::percent_decode_str;

/// The decoded names and values of a query string, in order.
#[derive(Debug)]
pub(crate) struct Query(Vec<(Bytes, Bytes)>);

impl Query {
    pub(crate) fn parse(text: Option<&str>) -> Query {
        let parts = text.unwrap_or_default().split('&');
        let pairs = parts.filter(|part| !part.is_empty()).map(|part| {
            let (name, value) = part.split_once('=').unwrap_or((part, ""));
            (percent_decode(name), percent_decode(value))
        });
        Query(pairs.collect())
    }

    /// The names of the parameters, in order.
    pub(crate) fn names(&self) -> impl Iterator<Item = &Bytes> {
        self.0.iter().map(|(name, _)| name)
    }

    /// Returns the first value of a parameter, or empty bytes if it is absent.
    pub(crate) fn bytes(&self, name: &str) -> Bytes {
        let found = self.0.iter().find(|(key, _)| key == name.as_bytes());
        found.map_or_else(Bytes::new, |(_, value)| value.clone())
    }

    /// Like [`Query::bytes`], decoded as UTF-8 with invalid sequences replaced.
    pub(crate) fn text(&self, name: &str) -> String {
        String::from_utf8_lossy(&self.bytes(name)).into_owned()
    }
}

/// Decodes each `%XX` to its byte. Invalid escapes are kept unchanged.
fn percent_decode(text: &str) -> Bytes {
    percent_decode_str(text).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decodes_any_bytes_and_keeps_invalid_escapes() {
        let query = Query::parse(Some("key=a%2Fb%00%ff+c&keyspace=d&odd=100%&%6Bey=later"));
        assert_eq!(query.bytes("key"), &b"a/b\0\xff+c"[..]);
        assert_eq!(query.text("keyspace"), "d");
        assert_eq!(query.text("odd"), "100%");
        assert_eq!(query.text("absent"), "");
    }
}
