//! The template of `--key`, and how options name attributes.

use std::mem;

/// A key with placeholders, such as `user:{id}`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Template {
    /// The name of each placeholder, after the text that precedes it.
    parts: Vec<(String, String)>,
    end: String,
}

impl Template {
    pub(super) fn parse(text: &str) -> Result<Template, String> {
        let (mut parts, mut literal, mut rest) = (vec![], String::new(), text);
        while let Some(at) = rest.find(['{', '}']) {
            literal.push_str(&rest[..at]);
            let (brace, after) = rest[at..].split_at(1);
            if let Some(after) = after.strip_prefix(brace) {
                literal.push_str(brace);
                rest = after;
            } else if brace == "{"
                && let Some((name, after)) = after.split_once('}')
                && !name.trim().is_empty()
                && !name.contains('{')
            {
                parts.push((mem::take(&mut literal), name.to_owned()));
                rest = after;
            } else {
                return Err("write an attribute as {name}, and a literal brace as {{ or }}".to_owned());
            }
        }
        if parts.is_empty() {
            return Err("all records would get the same key: name an attribute, as in 'user:{id}'".to_owned());
        }
        Ok(Template { parts, end: literal + rest })
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.parts.iter().map(|(_, name)| name.as_str())
    }

    /// Returns whether a placeholder names this attribute.
    pub(super) fn uses(&self, attribute: &str) -> bool {
        self.names().any(|wanted| is_same_name(attribute, wanted))
    }

    pub(super) fn render<'a>(&self, value: impl Fn(&str) -> Result<&'a [u8], String>) -> Result<Vec<u8>, String> {
        let mut key = Vec::with_capacity(64);
        for (literal, name) in &self.parts {
            key.extend_from_slice(literal.as_bytes());
            key.extend_from_slice(value(name)?);
        }
        key.extend_from_slice(self.end.as_bytes());
        Ok(key)
    }
}

/// Returns whether two names differ at most in letter case and word separators, like `expires_at` and `Expires At`.
pub(super) fn is_same_name(left: &str, right: &str) -> bool {
    fn letters(name: &str) -> impl Iterator<Item = char> {
        name.chars().filter(|c| !c.is_whitespace() && !matches!(c, '_' | '-')).flat_map(char::to_lowercase)
    }
    letters(left).eq(letters(right))
}
