//! Secrets, and the small files that contain them.

use std::path::Path;
use std::{fmt, io};

use sloop_wire::handshake::MAX_TOKEN_BYTES;

use super::files::{decode, read_text};

/// Maximum size of a token file in bytes, with enough headroom to give a precise error for a long token.
const MAX_TOKEN_FILE_BYTES: u64 = 4 * 1_024;

/// Hint for an invalid secret.
pub(super) const GENERATE_HINT: &str = "`openssl rand -hex 32` generates a suitable one";

/// A secret, which is never printed.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Token(String);

impl Token {
    /// Returns the secret in plain text.
    pub(super) fn reveal(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(hidden)")
    }
}

/// Reads a secret from a file. The error says what is wrong with the file or its content.
pub(super) fn read_secret(path: &str) -> Result<Token, String> {
    let text = read_text(Path::new(path), MAX_TOKEN_FILE_BYTES).map_err(|error| format!("{path}: {error}"))?;
    parse_secret(&text).map_err(|reason| format!("{path}: {reason}"))
}

/// Validates a secret. It may come from `$(cat FILE)`, so it is decoded like a file, and stripped of surrounding
/// whitespace. The error does not reveal the secret.
pub(super) fn parse_secret(text: &str) -> Result<Token, String> {
    let text = io::read_to_string(decode(text.as_bytes())).map_err(|error| error.to_string())?;
    let text = text.trim_ascii();
    let Some((index, invalid)) = text.char_indices().find(|(_, c)| !c.is_ascii_graphic()) else {
        return match text.len() {
            0 => Err("the secret is empty".to_owned()),
            1..=MAX_TOKEN_BYTES => Ok(Token(text.to_owned())),
            length => Err(format!("the secret has {length} characters, but the limit is {MAX_TOKEN_BYTES}")),
        };
    };
    let found = match invalid {
        '\r' | '\n' => "a line break",
        ' ' => "a space",
        '\t' => "a tab",
        _ if invalid.is_control() => "a control character",
        _ => "a character that is not ASCII",
    };
    Err(format!(
        "the secret has {found} at position {}, but must be one line of visible ASCII characters: {GENERATE_HINT}",
        index + 1
    ))
}
