//! Finds the keys into which a document copies a secret, although they are not secrets themselves.

use quorate_documents::{Form, Node, Reference, SettingsForm, line};

use super::source::Bundle;

impl Bundle {
    /// A key (`name`) that would store the value of a secret (`source`) unencrypted, if there is one.
    pub fn exposed_secret(&self, is_secret: impl Fn(&[u8]) -> bool) -> Option<Reference> {
        let (form, text) = self.document.as_ref()?;
        for Reference { name, source } in form.references(text) {
            match (is_secret(name.as_bytes()), is_secret(source.as_bytes())) {
                (false, true) => return Some(Reference { name, source }),
                // A secret may include public parts, such as a host name, but not consist of one.
                (true, false)
                    if self.keys.get(name.as_bytes()) == self.keys.get(source.as_bytes()) =>
                {
                    return Some(Reference { name: source, source: name });
                }
                _ => {}
            }
        }
        if *form != SettingsForm::Document(Form::Yaml) || !text.contains('*') || !text.contains('&')
        {
            return None;
        }
        // The tree does not record aliases. One has copied a value that more keys have than the text spells out.
        let lossy = String::from_utf8_lossy;
        let values: Vec<_> = self.keys.iter().map(|(key, value)| (key, lossy(value))).collect();
        values.iter().filter(|(key, _)| is_secret(key)).find_map(|(source, secret)| {
            let in_list = line(&Node::text(secret.as_ref()));
            let holders =
                values.iter().filter(|(_, value)| value == secret || value.contains(&in_list));
            let (name, _) = holders.clone().find(|(key, _)| !is_secret(key))?;
            (holders.count() > text.matches(secret.as_ref()).count()).then(|| Reference {
                name: lossy(name).into_owned(),
                source: lossy(source).into_owned(),
            })
        })
    }
}
