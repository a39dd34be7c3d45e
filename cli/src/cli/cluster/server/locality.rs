//! A node's locality, such as `region=eu,zone=a`.

use std::str::FromStr;

use serde::Deserialize;

const EXPECTED: &str = "expected region=REGION[,zone=ZONE], for example region=eu,zone=a";

/// A node's region and zone. Both are optional.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct Locality {
    /// Empty if no region is set.
    pub region: String,
    /// The failure domain within the region.
    pub zone: Option<String>,
}

/// Validates a region name. Only lower case is allowed, as two spellings would count as two regions.
pub(super) fn region(name: &str) -> Result<String, String> {
    let is_allowed = |c: char| matches!(c, 'a'..='z' | '0'..='9' | '.' | '_' | '-');
    if name.is_empty() || name == "auto" || !name.chars().all(is_allowed) {
        return Err(format!(
            "invalid region `{name}`: use only a-z 0-9 . _ - (`auto` is reserved)"
        ));
    }
    Ok(name.to_owned())
}

impl FromStr for Locality {
    type Err = String;

    fn from_str(text: &str) -> Result<Locality, String> {
        let mut locality = Locality::default();
        for part in text.split(',') {
            match part.split_once('=').map(|(tier, name)| (tier.trim(), name.trim())) {
                Some(("region", name)) if locality.region.is_empty() => {
                    locality.region = region(name)?
                }
                Some(("zone", name)) if locality.zone.is_none() && !name.is_empty() => {
                    locality.zone = Some(name.to_owned())
                }
                _ => return Err(format!("unknown or duplicate setting `{part}`; {EXPECTED}")),
            }
        }
        Ok(locality)
    }
}

impl TryFrom<String> for Locality {
    type Error = String;

    fn try_from(text: String) -> Result<Locality, String> {
        text.parse()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tiers_come_in_any_order_and_others_are_refused() {
        let expected = Locality { region: "eu".to_owned(), zone: Some("a".to_owned()) };
        assert_eq!("zone=a, region=eu".parse(), Ok(expected));
        for invalid in ["", "eu", "region=", "region=EU", "rack=1", "region=eu,region=us"] {
            assert!(invalid.parse::<Locality>().is_err(), "{invalid}");
        }
    }
}
