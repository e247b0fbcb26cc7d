//! Secrets, and the small files that contain them.

use std::fmt;
use std::io::Read;
use std::path::Path;

use sloop_wire::handshake::TOKEN_BYTES_MAX;

/// The largest token file, in bytes: a token and a line ending, with room to report a mistake.
const TOKEN_FILE_BYTES_MAX: u64 = 4 * 1_024;

/// Some Windows editors put this at the start of a text file.
pub(super) const BYTE_ORDER_MARK: char = '\u{feff}';

/// Advice if a secret is unusable.
pub(super) const GENERATE: &str = "`openssl rand -hex 32` generates a suitable one";

/// A secret, which is never printed.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Token(String);

impl Token {
    /// The secret as text.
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
pub(super) fn secret_in(path: &str) -> Result<Token, String> {
    let text = read_text(Path::new(path), TOKEN_FILE_BYTES_MAX).map_err(|error| format!("{path}: {error}"))?;
    secret(text.trim_end_matches(['\r', '\n']))
}

/// Reads a small file. Returns an error if it has more than `bytes_max` bytes.
pub(super) fn read_text(path: &Path, bytes_max: u64) -> std::io::Result<String> {
    let mut text = String::new();
    let read = std::fs::File::open(path)?.take(bytes_max + 1).read_to_string(&mut text)?;
    if read as u64 > bytes_max {
        return Err(std::io::Error::other(format!("the file has more than {bytes_max} bytes")));
    }
    Ok(text)
}

pub(super) fn secret(text: &str) -> Result<Token, String> {
    let sendable = text.chars().all(|c| c.is_ascii_graphic());
    if (1..=TOKEN_BYTES_MAX).contains(&text.len()) && sendable {
        Ok(Token(text.to_owned()))
    } else {
        Err(format!("a token has 1 to {TOKEN_BYTES_MAX} visible ASCII characters, this one has {} bytes", text.len()))
    }
}
