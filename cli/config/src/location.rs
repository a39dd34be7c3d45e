//! Finds where a bundle defines a key, for an error message.

use std::path::Path;

use quorate_documents::{Map, Node};

use super::source::Bundle;

impl Bundle {
    /// The file, and in a document the line, of a key or of a map of keys, as in `app.yaml: line 3`. `path` is where
    /// the bundle was read from. `None` if the bundle has no such key. The empty name is the whole bundle.
    pub fn locate(&self, path: &Path, name: &str) -> Option<String> {
        let name = name.strip_suffix('/').unwrap_or(name);
        if name.is_empty() {
            return Some(path.display().to_string());
        }
        let Some((form, text)) = &self.document else {
            let file = path.join(name);
            return file.exists().then(|| file.display().to_string());
        };
        let names = names_of(form.parse(text).ok()?.as_map()?, name)?;
        Some(match form.line_of(text, &names) {
            Some(line) => format!("{}: line {line}", path.display()),
            None => path.display().to_string(),
        })
    }
}

/// The nested names that make up a key. A name can contain slashes itself.
fn names_of(map: &Map, key: &str) -> Option<Vec<String>> {
    if map.contains_key(key) {
        return Some(vec![key.to_owned()]);
    }
    key.match_indices('/').find_map(|(slash, _)| {
        let inner = map.get(&key[..slash]).and_then(Node::as_map)?;
        Some([vec![key[..slash].to_owned()], names_of(inner, &key[slash + 1..])?].concat())
    })
}

#[cfg(test)]
mod tests {
    use quorate_documents::SettingsForm;

    use super::*;

    #[test]
    fn a_key_is_found_in_every_format() {
        for (file, text, name, line) in [
            ("a.yaml", "a: 1\ndb:\n  a/b: 2\n  pool: 5\n", "db/pool", Some(4)),
            ("a.yaml", "a: 1\ndb:\n  a/b: 2\n", "db/a/b", Some(3)),
            ("a.yaml", "a: 1\ndb:\n  a/b: 2\n", "db", Some(2)),
            ("a.yaml", "a: 1\n", "db", None),
            ("a.toml", "a = 1\n[db]\npool = 5\n", "db/pool", Some(3)),
            ("a.json", "{\"a\": 1,\n\"db\": {\n\"pool\": 5}}", "db/pool", Some(3)),
            ("a.properties", "db.pool.max=1\r\n db.pool = 5\r\n", "db.pool", Some(2)),
            ("a.env", "# POOL=1\nexport POOL=5\n", "POOL", Some(2)),
        ] {
            let document =
                SettingsForm::of_name(file.as_bytes()).map(|form| (form, text.to_owned()));
            let found = Bundle { document, ..Bundle::default() }.locate(Path::new(file), name);
            assert_eq!(found, line.map(|line| format!("{file}: line {line}")), "{name} in {text}");
        }
    }
}
