//! Where a node stands: `region=eu,zone=a`.

use std::str::FromStr;

use serde::Deserialize;

const WANTED: &str = "wanted: region=REGION[,zone=ZONE], as in region=eu,zone=a";

/// A node's region and zone, as far as they are named.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct Locality {
    /// Empty: none.
    pub region: String,
    /// Within the region.
    pub zone: Option<String>,
}

/// A region's name. Two spellings of one would count as two regions, so there is one case.
pub(super) fn region(name: &str) -> Result<String, String> {
    let is_allowed = |c: char| matches!(c, 'a'..='z' | '0'..='9' | '.' | '_' | '-');
    if name.is_empty() || name == "auto" || !name.chars().all(is_allowed) {
        return Err(format!(
            "`{name}` is no region: a name of a-z 0-9 . _ -, and not `auto`"
        ));
    }
    Ok(name.to_owned())
}

impl FromStr for Locality {
    type Err = String;

    fn from_str(text: &str) -> Result<Locality, String> {
        let mut locality = Locality::default();
        for part in text.split(',') {
            match part
                .split_once('=')
                .map(|(tier, name)| (tier.trim(), name.trim()))
            {
                Some(("region", name)) if locality.region.is_empty() => {
                    locality.region = region(name)?
                }
                Some(("zone", name)) if locality.zone.is_none() && !name.is_empty() => {
                    locality.zone = Some(name.to_owned())
                }
                _ => return Err(format!("`{part}` is not known, or said twice; {WANTED}")),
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
        let wanted = Locality {
            region: "eu".to_owned(),
            zone: Some("a".to_owned()),
        };
        assert_eq!("zone=a, region=eu".parse(), Ok(wanted));
        for wrong in [
            "",
            "eu",
            "region=",
            "region=EU",
            "rack=1",
            "region=eu,region=us",
        ] {
            assert!(wrong.parse::<Locality>().is_err(), "{wrong}");
        }
    }
}
