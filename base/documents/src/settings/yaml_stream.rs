//! Merges the documents of a YAML file into one map of settings.

use super::{line_error, locate};
use crate::tree::{DocumentError, Kind, Map, Node, Scalar};

/// Empty documents are skipped. A setting with two values is an error, because programs disagree on whether
/// a later document overrides an earlier one, is a profile, or is a separate object.
pub(super) fn parse(text: &str) -> Result<Node, DocumentError> {
    let mut merged = Map::new();
    for (index, document) in crate::yaml::parse_all(text)?.into_iter().enumerate() {
        let error = |path: &[String], problem: String| {
            let line = locate::in_yaml(text, Some(index), path).unwrap_or(1);
            let fix = "to store the file as one value, apply its directory";
            line_error(line, format!("{problem}; {fix}"))
        };
        match document {
            Node::Scalar(scalar) if scalar.kind == Kind::Null => {}
            Node::Map(mut map) => {
                fill_omitted_values(&mut map);
                merge(&mut merged, map).map_err(|path| {
                    let name = path.join("/");
                    error(&path, format!("{name:?} has another value in an earlier document"))
                })?;
            }
            other => {
                let found = other.kind();
                return Err(error(&[], format!("expected a map at the top level, found {found}")));
            }
        }
    }
    Ok(Node::Map(merged))
}

/// Turns `name:` into `name: ""`. An explicit null is kept.
fn fill_omitted_values(map: &mut Map) {
    for node in map.values_mut() {
        match node {
            Node::Map(inner) => fill_omitted_values(inner),
            Node::Scalar(scalar)
                if scalar.kind == Kind::Null
                    && !matches!(
                        scalar.written.as_deref(),
                        Some("~" | "null" | "Null" | "NULL")
                    ) =>
            {
                *node = Node::Scalar(Scalar::omitted());
            }
            _ => {}
        }
    }
}

/// Merges maps recursively. Fails with the path of the first conflict.
fn merge(target: &mut Map, source: Map) -> Result<(), Vec<String>> {
    for (name, node) in source {
        match (target.get_mut(&name), node) {
            (None, node) => drop(target.insert(name, node)),
            (Some(Node::Map(target)), Node::Map(source)) => {
                merge(target, source).map_err(|path| [vec![name], path].concat())?;
            }
            (Some(earlier), node) if *earlier == node => {}
            (Some(_), _) => return Err(vec![name]),
        }
    }
    Ok(())
}
