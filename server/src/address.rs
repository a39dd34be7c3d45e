//! Network addresses: a host name or IP address, and a port.
//!
//! Host names are stored unresolved, and are looked up on every dial or bind.

use std::fmt;
use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::str::FromStr;

use serde::Deserialize;

/// Maximum length of a host name (RFC 1035).
const NAME_MAX_BYTES: usize = 253;
const EXPECTED: &str =
    "expected HOST:PORT, such as 127.0.0.1:7450, [::1]:7450 or node-1.example:7450";

/// A host and a port.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct HostPort {
    host: Host,
    port: u16,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Host {
    Ip(IpAddr),
    Name(String),
}

impl HostPort {
    /// The TCP port number.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The host without the port. IPv6 addresses have no brackets.
    pub fn host(&self) -> String {
        match &self.host {
            Host::Ip(ip) => ip.to_string(),
            Host::Name(name) => name.clone(),
        }
    }

    /// Returns the same host with a different port.
    #[must_use]
    pub fn with_port(&self, port: u16) -> HostPort {
        HostPort { port, ..self.clone() }
    }

    /// Whether this is a wildcard address, which can be bound but not dialed.
    pub fn is_wildcard(&self) -> bool {
        matches!(self.host, Host::Ip(ip) if ip.to_canonical().is_unspecified())
    }

    /// Whether this is a non-loopback IP address. Host names are not resolved and return `false`.
    pub fn is_outside_loopback(&self) -> bool {
        matches!(self.host, Host::Ip(ip) if is_outside_loopback(ip))
    }

    /// Resolves the address. IPv4 results come first, because clients connect to IPv4 loopback by default.
    ///
    /// # Errors
    ///
    /// Fails if the host name does not resolve.
    pub async fn resolve(&self) -> io::Result<Vec<SocketAddr>> {
        let name = match &self.host {
            Host::Ip(ip) => return Ok(vec![SocketAddr::new(*ip, self.port)]),
            Host::Name(name) => name.as_str(),
        };
        let mut found: Vec<_> = tokio::net::lookup_host((name, self.port)).await?.collect();
        found.sort_by_key(SocketAddr::is_ipv6);
        if found.is_empty() {
            Err(io::Error::new(io::ErrorKind::NotFound, "the host name resolves to no address"))
        } else {
            Ok(found)
        }
    }
}

/// Whether other machines could reach an IP address.
pub fn is_outside_loopback(ip: IpAddr) -> bool {
    !ip.to_canonical().is_loopback()
}

impl From<SocketAddr> for HostPort {
    fn from(address: SocketAddr) -> Self {
        HostPort { host: Host::Ip(address.ip()), port: address.port() }
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.host {
            Host::Ip(ip) => SocketAddr::new(*ip, self.port).fmt(f),
            Host::Name(name) => write!(f, "{name}:{}", self.port),
        }
    }
}

impl FromStr for HostPort {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let Some((host, port)) = text.rsplit_once(':') else {
            return Err(format!("`{text}` has no port; {EXPECTED}"));
        };
        if text.parse::<Ipv6Addr>().is_ok() || host.contains(':') && !host.starts_with('[') {
            return Err(format!("`{text}`: an IPv6 address must be in brackets; {EXPECTED}"));
        }
        let host = parse_host(host).ok_or_else(|| format!("invalid host `{host}`; {EXPECTED}"))?;
        let port = port.parse().map_err(|_| format!("invalid port `{port}`; {EXPECTED}"))?;
        Ok(HostPort { host, port })
    }
}

impl TryFrom<String> for HostPort {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

fn parse_host(text: &str) -> Option<Host> {
    if let Some(inner) = text.strip_prefix('[') {
        let ip: Ipv6Addr = inner.strip_suffix(']')?.parse().ok()?;
        return Some(Host::Ip(ip.into()));
    }
    if let Ok(ip) = text.parse::<IpAddr>() {
        return Some(Host::Ip(ip));
    }
    // The last label of a host name is never numeric (RFC 3696), so 127.0.0.256 is a typo.
    let is_name = !text.is_empty()
        && text.len() <= NAME_MAX_BYTES
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte))
        && text
            .trim_end_matches('.')
            .rsplit('.')
            .next()
            .is_some_and(|last| last.bytes().any(|byte| !byte.is_ascii_digit()));
    is_name.then(|| Host::Name(text.to_owned()))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn parse(text: &str) -> Result<HostPort, String> {
        text.parse()
    }

    #[test]
    fn names_and_addresses_stay_as_they_were_written() {
        for text in [
            "127.0.0.1:7450",
            "0.0.0.0:0",
            "[::1]:7450",
            "[::]:7450",
            "localhost:1",
            "node-1.example:7450",
            "Node_1:7450",
            "quorate-0.quorate.default.svc.cluster.local.:7450",
        ] {
            assert_eq!(parse(text).unwrap().to_string(), text);
        }
    }

    #[test]
    fn invalid_addresses_are_rejected_with_an_example() {
        for (text, problem) in [
            ("", "no port"),
            ("localhost", "no port"),
            (":1", "invalid host"),
            ("a b:1", "invalid host"),
            ("http://a:1", "brackets"),
            ("127.0.0.256:1", "invalid host"),
            ("::1", "brackets"),
            ("::1:7450", "brackets"),
            ("[::1]", "invalid host"),
            ("[127.0.0.1]:1", "invalid host"),
            ("a:70000", "invalid port"),
            ("a:", "invalid port"),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.contains(problem), "{text}: {error}");
            assert!(error.contains("HOST:PORT"), "{error}");
        }
    }

    #[test]
    fn wildcard_and_loopback_addresses_are_detected() {
        for (text, wildcard, outside) in [
            ("0.0.0.0:1", true, true),
            ("[::]:1", true, true),
            ("[::ffff:0.0.0.0]:1", true, true),
            ("127.0.0.2:1", false, false),
            ("[::1]:1", false, false),
            ("[::ffff:127.0.0.1]:1", false, false),
            ("10.0.0.1:1", false, true),
            ("example:1", false, false),
        ] {
            let address = parse(text).unwrap();
            let found = (address.is_wildcard(), address.is_outside_loopback());
            assert_eq!(found, (wildcard, outside), "{text}");
        }
    }

    #[tokio::test]
    async fn names_are_looked_up_and_addresses_are_not() {
        let found = parse("localhost:7450").unwrap().resolve().await.unwrap();
        assert!(found[0].ip().is_loopback() && found[0].port() == 7450);
        let found = parse("[::1]:7").unwrap().resolve().await.unwrap();
        assert_eq!(found, ["[::1]:7".parse().unwrap()]);
    }
}
