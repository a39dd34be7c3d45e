//! Layers: several prefixes read as one, with later layers overriding earlier ones, and the origin
//! of each value. No I/O.

use std::collections::BTreeMap;

use bytes::Bytes;

/// One layer's value of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LayeredValue {
    /// The layer's name, as given.
    pub layer: String,
    /// The key's value in that layer.
    pub value: Bytes,
}

/// A key's values across all layers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Explained {
    /// The effective value, from the last layer that has the key.
    pub wins: LayeredValue,
    /// The overridden values, highest precedence first.
    pub hidden: Vec<LayeredValue>,
}

/// Merges layers, given lowest precedence first. Keys are relative to each layer's prefix.
pub fn explain_layers(
    layers: impl IntoIterator<Item = (String, BTreeMap<Bytes, Bytes>)>,
) -> BTreeMap<Bytes, Explained> {
    let mut merged: BTreeMap<Bytes, Explained> = BTreeMap::new();
    for (layer, values) in layers {
        for (key, value) in values {
            let wins = LayeredValue { layer: layer.clone(), value };
            match merged.get_mut(&key) {
                Some(below) => {
                    let hidden = std::mem::replace(&mut below.wins, wins);
                    below.hidden.insert(0, hidden);
                }
                None => {
                    let hidden = Vec::new();
                    merged.insert(key, Explained { wins, hidden });
                }
            }
        }
    }
    merged
}

/// Splits a prefix's values into layers by name: layer `env/prod` holds the keys under `env/prod/`.
/// Keys outside all layers are omitted.
pub fn split_layers(
    values: &BTreeMap<Bytes, Bytes>,
    layers: &[String],
) -> Vec<(String, BTreeMap<Bytes, Bytes>)> {
    let extract_layer = |layer: &String| {
        let prefix = Bytes::from(format!("{}/", layer.trim_end_matches('/')));
        let within = values.range(prefix.clone()..);
        let within = within.take_while(|(key, _)| key.starts_with(&prefix));
        let below = within.filter(|(key, _)| key.len() > prefix.len());
        let values = below.map(|(key, value)| (key.slice(prefix.len()..), value.clone()));
        (layer.clone(), values.collect())
    };
    layers.iter().map(extract_layer).collect()
}

/// The effective values of a prefix with these layers, lowest precedence first. Without layers, they are `values`.
pub fn merge_layers(values: &BTreeMap<Bytes, Bytes>, layers: &[String]) -> BTreeMap<Bytes, Bytes> {
    if layers.is_empty() {
        return values.clone();
    }
    let mut merged = BTreeMap::new();
    merged.extend(split_layers(values, layers).into_iter().flat_map(|(_, values)| values));
    merged
}

/// The layers that have no keys. Such a layer is valid, but its name may be misspelt.
pub fn empty_layers<'a>(values: &BTreeMap<Bytes, Bytes>, layers: &'a [String]) -> Vec<&'a str> {
    let split = split_layers(values, layers).into_iter().zip(layers);
    split.filter(|((_, values), _)| values.is_empty()).map(|(_, name)| name.as_str()).collect()
}

/// The warning about one of the [`empty_layers`].
pub fn empty_layer_warning(layer: &str) -> String {
    format!("the layer {layer:?} has no keys; check its name")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_layer_wins_and_lists_overridden_values() {
        let layer = |name: &str, values: &[(&'static str, &'static str)]| {
            let values = values.iter().map(|(k, v)| ((*k).into(), (*v).into()));
            (name.to_owned(), values.collect::<BTreeMap<_, _>>())
        };
        let merged = explain_layers([
            layer("base", &[("a", "1"), ("b", "1")]),
            layer("env/prod", &[("b", "2"), ("c", "2")]),
            layer("host/x", &[("b", "3")]),
        ]);
        let shown = |key: &'static str| {
            let one = &merged[&Bytes::from(key)];
            let hidden: Vec<_> = one.hidden.iter().map(|it| it.layer.as_str()).collect();
            (one.wins.layer.as_str(), one.wins.value.clone(), hidden)
        };
        assert_eq!(shown("a"), ("base", "1".into(), vec![]));
        assert_eq!(shown("b"), ("host/x", "3".into(), vec!["env/prod", "base"]));
        assert_eq!(shown("c"), ("env/prod", "2".into(), vec![]));
        assert_eq!(merged.len(), 3);
    }

    #[test]
    fn a_layer_is_a_dir_below_the_prefix() {
        let keys = ["base/a", "base", "based/b", "env/prod/a", "env/prod/d/e"];
        let values = keys.map(|key| (Bytes::from(key), Bytes::from("v")));
        let layers = ["base".to_owned(), "env/prod/".to_owned(), "none".to_owned()];
        let values = BTreeMap::from(values);
        assert_eq!(empty_layers(&values, &layers), ["none"]);
        assert_eq!(Vec::from_iter(merge_layers(&values, &layers).into_keys()), ["a", "d/e"]);
        let split = split_layers(&values, &layers);
        let keys = |at: usize| split[at].1.keys().cloned().collect::<Vec<_>>();
        assert_eq!(keys(0), ["a"]);
        assert_eq!(keys(1), ["a", "d/e"]);
        assert!(keys(2).is_empty());
    }
}
