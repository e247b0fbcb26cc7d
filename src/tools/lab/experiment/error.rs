//! Error messages for experiment files, with line numbers and spelling suggestions.

use std::fmt::Display;
use std::ops::Range;

/// An invalid experiment file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ExperimentError(String);

impl ExperimentError {
    /// Creates an error that includes the line number of `span`, if there is one.
    pub(super) fn at(name: &str, text: &str, span: Option<Range<usize>>, message: impl Display) -> ExperimentError {
        let line = |span: Range<usize>| 1 + text[..span.start.min(text.len())].matches('\n').count();
        let location = span.map(|span| format!(", line {}", line(span))).unwrap_or_default();
        ExperimentError(format!("{name}{location}: {message}"))
    }

    /// Converts an error of the TOML parser, adding a suggestion for an unknown name.
    pub(super) fn from_toml(name: &str, text: &str, error: &toml::de::Error) -> ExperimentError {
        ExperimentError::at(name, text, error.span(), with_suggestion(error.message()))
    }
}

/// Adds the most similar valid name to serde's message about an unknown field or variant.
fn with_suggestion(message: &str) -> String {
    let names: Vec<&str> = message.split('`').skip(1).step_by(2).collect();
    match (&names[..], message.starts_with("unknown")) {
        ([unknown, valid @ ..], true) if !valid.is_empty() => {
            let kind = if message.starts_with("unknown field") { "field" } else { "value" };
            let nearest = closest_name(unknown, valid.iter().copied()).unwrap_or(unknown);
            format!("unknown {kind} `{unknown}`: did you mean `{nearest}`? Expected one of {}", valid.join(", "))
        }
        _ => message.to_owned(),
    }
}

/// Returns the name that is most similar to `name`, by edit distance.
pub fn closest_name<'a>(name: &str, names: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    names.into_iter().min_by_key(|valid| strsim::osa_distance(name, valid))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_names_get_a_suggestion() {
        let text = with_suggestion("unknown field `nodse`, expected one of `nodes`, `quorum`, `links`");
        assert_eq!(text, "unknown field `nodse`: did you mean `nodes`? Expected one of nodes, quorum, links");
        let text = with_suggestion("unknown variant `fast`, expected `fifo` or `urgency`");
        assert!(text.starts_with("unknown value `fast`: did you mean `fifo`?"), "{text}");
        assert_eq!(with_suggestion("missing field `title`"), "missing field `title`");
    }

    #[test]
    fn errors_report_the_line_number() {
        let error = ExperimentError::at("a.toml", "one\ntwo\nthree", Some(4..7), "wrong");
        assert_eq!(error.to_string(), "a.toml, line 2: wrong");
    }
}
