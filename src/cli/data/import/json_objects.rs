//! Splits JSON into its objects, whether they are on lines of their own, indented or in an array.
//!
//! `serde_json` parses each object, but cannot say where one starts or limit its size. It also rejects comments,
//! trailing commas and the `NaN` that Python writes, so those are removed or quoted here.

use std::io::{self, BufReader, Bytes, Read};
use std::iter::Peekable;

use super::record::{MAX_RECORD_BYTES, quote};

const NOT_FINITE: [&[u8]; 3] = [b"NaN", b"Infinity", b"-Infinity"];

pub(super) struct Objects<R: Read> {
    input: Peekable<Bytes<BufReader<R>>>,
    input_line: u64,
    /// The current object, without white space. If it has no end, this is as much as could be read.
    pub(super) text: Vec<u8>,
    /// The line on which it starts.
    pub(super) line: u64,
    pub(super) is_in_array: bool,
}

impl<R: Read> Objects<R> {
    pub(super) fn new(input: R) -> Objects<R> {
        let input = BufReader::new(input).bytes().peekable();
        Objects { input, input_line: 1, text: vec![], line: 1, is_in_array: false }
    }

    /// Moves to the next object. Returns false at the end of the input.
    pub(super) fn advance(&mut self) -> io::Result<bool> {
        self.text.clear();
        loop {
            self.line = self.input_line;
            match self.next()? {
                None if self.is_in_array => {
                    return Err(io::Error::other("the array has no end: the file is truncated"));
                }
                None => return Ok(false),
                Some(b'{') => return self.copy_object().map(|()| true),
                Some(b'[') if !self.is_in_array => self.is_in_array = true,
                Some(b']') if self.is_in_array => self.is_in_array = false,
                Some(b'/') if self.skip_comment()? => {}
                // A comment, or the fence of a code block in Markdown.
                Some(b'#') => self.skip_line()?,
                Some(b'`') if self.next_if(|byte| byte == b'`').is_some() => self.skip_line()?,
                Some(byte) if byte == b',' || byte.is_ascii_whitespace() => {}
                Some(byte) => {
                    self.copy_word(byte);
                    let found = quote(&String::from_utf8_lossy(&self.text));
                    return Err(io::Error::other(format!("found {found}, but a record must be an object in braces")));
                }
            }
        }
    }

    /// Copies an object whose opening brace has been read.
    fn copy_object(&mut self) -> io::Result<()> {
        self.text.push(b'{');
        let mut depth = 1;
        while depth > 0
            && self.text.len() <= MAX_RECORD_BYTES
            && let Some(byte) = self.next()?
        {
            match byte {
                b'"' => {
                    if !self.copy_string()? {
                        break;
                    }
                }
                b'{' | b'[' => {
                    depth += 1;
                    self.text.push(byte);
                }
                b'}' | b']' => {
                    depth -= 1;
                    self.text.pop_if(|last| *last == b',');
                    self.text.push(byte);
                }
                b',' | b':' => self.text.push(byte),
                b'/' if self.skip_comment()? => {}
                _ if byte.is_ascii_whitespace() => {}
                _ => self.copy_word(byte),
            }
        }
        Ok(())
    }

    /// Copies a string whose opening quote has been read. Returns whether it ends on its line.
    fn copy_string(&mut self) -> io::Result<bool> {
        self.text.push(b'"');
        let mut is_escaped = false;
        while self.text.len() <= MAX_RECORD_BYTES
            && let Some(byte) = self.next()?
            && !is_line_end(byte)
        {
            self.text.push(byte);
            if byte == b'"' && !is_escaped {
                return Ok(true);
            }
            is_escaped = byte == b'\\' && !is_escaped;
        }
        Ok(false)
    }

    /// Copies a number or a literal.
    fn copy_word(&mut self, first: u8) {
        // Without the space, `1 2` would become valid.
        if self.text.last().is_some_and(|last| is_in_word(*last)) {
            self.text.push(b' ');
        }
        let start = self.text.len();
        self.text.push(first);
        while self.text.len() <= MAX_RECORD_BYTES
            && let Some(byte) = self.next_if(is_in_word)
        {
            self.text.push(byte);
        }
        if NOT_FINITE.contains(&&self.text[start..]) {
            self.text.insert(start, b'"');
            self.text.push(b'"');
        }
    }

    /// Skips the comment that starts with the slash just read. Returns false if it starts none.
    fn skip_comment(&mut self) -> io::Result<bool> {
        match self.next_if(|byte| matches!(byte, b'/' | b'*')) {
            None => Ok(false),
            Some(b'/') => self.skip_line().map(|()| true),
            Some(_) => {
                while let Some(byte) = self.next()? {
                    if byte == b'*' && self.next_if(|byte| byte == b'/').is_some() {
                        return Ok(true);
                    }
                }
                Err(io::Error::other("a comment has no end: close it with */"))
            }
        }
    }

    fn skip_line(&mut self) -> io::Result<()> {
        while self.next()?.is_some_and(|byte| !is_line_end(byte)) {}
        Ok(())
    }

    fn next(&mut self) -> io::Result<Option<u8>> {
        let byte = self.input.next().transpose()?;
        if byte == Some(b'\r') {
            self.next_if(|byte| byte == b'\n');
        }
        self.input_line += u64::from(byte.is_some_and(is_line_end));
        Ok(byte)
    }

    /// Takes the next byte if it is wanted, without counting lines. An error is left for [`Objects::next`].
    fn next_if(&mut self, is_wanted: impl Fn(u8) -> bool) -> Option<u8> {
        self.input.next_if(|byte| byte.as_ref().is_ok_and(|byte| is_wanted(*byte)))?.ok()
    }
}

fn is_line_end(byte: u8) -> bool {
    matches!(byte, b'\r' | b'\n')
}

fn is_in_word(byte: u8) -> bool {
    !byte.is_ascii_whitespace() && !matches!(byte, b'"' | b'{' | b'}' | b'[' | b']' | b',' | b':' | b'/')
}
