//! Escapes untrusted text, such as keys, values and server messages, so that it cannot send control sequences to a
//! terminal.
//!
//! All output of commands goes through [`stdout`] and [`stderr`], so the code that formats it need not know which parts
//! are untrusted.

use std::io::{self, IsTerminal, Stderr, Stdout, Write};

/// Returns `bytes` as one line of printable text. Control characters, the characters that reorder bidirectional text,
/// and invalid UTF-8 are escaped.
///
/// Characters that JSON allows unescaped are written as JSON escapes, such as `\u202e`, so that an escaped JSON
/// document keeps its meaning.
pub(super) fn escape(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                '\0'..' ' => text.extend((c as u8).escape_ascii().map(char::from)),
                '\u{7f}'..='\u{9f}'
                | '\u{61c}'
                | '\u{200e}'..='\u{200f}'
                | '\u{2028}'..='\u{202e}'
                | '\u{2066}'..='\u{2069}' => text.push_str(&format!("\\u{:04x}", u32::from(c))),
                _ => text.push(c),
            }
        }
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    text
}

/// A writer that escapes its output, except for line breaks and tabs, if it goes to a terminal. Otherwise bytes pass
/// through unchanged.
pub(super) struct Stream<W> {
    inner: W,
    is_terminal: bool,
}

pub(super) fn stdout() -> Stream<Stdout> {
    Stream { inner: io::stdout(), is_terminal: io::stdout().is_terminal() }
}

pub(super) fn stderr() -> Stream<Stderr> {
    Stream { inner: io::stderr(), is_terminal: io::stderr().is_terminal() }
}

impl<W: Write> Write for Stream<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if !self.is_terminal {
            return self.inner.write(bytes);
        }
        let escape_line = |line: &[u8]| line.split(|byte| *byte == b'\t').map(escape).collect::<Vec<_>>().join("\t");
        let lines: Vec<String> = bytes.split(|byte| *byte == b'\n').map(escape_line).collect();
        self.inner.write_all(lines.join("\n").as_bytes())?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn output_is_escaped_only_on_a_terminal() {
        let bytes = ["ü\t\x1b[2J\r\x07\x7f\u{9b}\u{202e}\u{2066}\n".as_bytes(), b"\x9b"].concat();
        let written = |is_terminal| {
            let mut stream = Stream { inner: vec![], is_terminal };
            stream.write_all(&bytes).unwrap();
            stream.inner
        };
        assert_eq!(written(false), bytes);
        assert_eq!(written(true), "ü\t\\x1b[2J\\r\\x07\\u007f\\u009b\\u202e\\u2066\n\\x9b".as_bytes());
    }

    proptest! {
        #[test]
        fn escaped_json_has_the_same_meaning(text in "[\\x00-\\xff\\u{2000}-\\u{2070}]{0,20}") {
            let escaped = escape(serde_json::to_string(&text).unwrap().as_bytes());
            prop_assert!(!escaped.chars().any(char::is_control));
            prop_assert_eq!(serde_json::from_str::<String>(&escaped).unwrap(), text);
        }
    }
}
