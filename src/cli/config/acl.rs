//! The ACL file: the tokens of clients, and what each of them allows. One token a line:
//!
//! ```text
//! # name  token          rights      prefixes of keys (none: all keys)
//! shop    sha256:9f86..  read,write  cart: user:
//! ```
//! The file has only hashes, so it is no secret. Special characters in prefixes are percent-encoded.

use std::collections::BTreeMap;
use std::path::Path;

use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, percent_encode};
use sloop_runtime::clients::access::{ANONYMOUS, Grant, NODE, TokenHash};

use super::values::name;
use crate::secret::read_text;

/// The name of the token from the settings `token` and `token_file`.
pub(crate) const DEFAULT: &str = "default";

/// Most bytes of an ACL file: tens of thousands of tokens.
const FILE_BYTES_MAX: u64 = 4 * 1_024 * 1_024;

/// Bytes of a prefix that must be encoded: spaces, percent signs and control characters.
const ENCODED: &AsciiSet = &CONTROLS.add(b' ').add(b'%');

/// The prefix of a hash.
const HASH: &str = "sha256:";

/// Reads the ACL file at a path. A file without tokens is an error, too: it would admit everybody.
pub(super) fn read(path: &str) -> Result<Vec<Grant>, String> {
    let text = read_text(Path::new(path), FILE_BYTES_MAX).map_err(|error| format!("{path}: {error}"))?;
    match parse(&text) {
        Ok(grants) if grants.is_empty() => Err(format!("{path} has no token: add one with `sloop token add`")),
        Ok(grants) => Ok(grants),
        Err(reason) => Err(format!("{path} {reason}")),
    }
}

/// Reads the text of an ACL file. The error names the first wrong line.
pub(crate) fn parse(text: &str) -> Result<Vec<Grant>, String> {
    let (mut grants, mut lines) = (vec![], BTreeMap::new());
    for (line, words) in (1..).zip(text.lines()) {
        if words.trim_start().starts_with('#') || words.trim().is_empty() {
            continue;
        }
        let grant = grant(words).map_err(|reason| format!("line {line}: {reason}"))?;
        if let Some(first) = lines.insert(grant.token, line) {
            return Err(format!("line {line}: line {first} has the same token"));
        }
        grants.push(grant);
    }
    Ok(grants)
}

fn grant(line: &str) -> Result<Grant, String> {
    let mut words = line.split_whitespace();
    let (Some(name), Some(token), Some(rights)) = (words.next(), words.next(), words.next()) else {
        return Err("a line has a name, the hash of a token, and rights".to_owned());
    };
    let digits = token.strip_prefix(HASH).ok_or_else(|| format!("a hash begins with {HASH}"))?;
    let mut hash = [0; 32];
    hex::decode_to_slice(digits, &mut hash).map_err(|error| format!("{HASH} needs 64 hexadecimal digits: {error}"))?;
    Ok(Grant {
        name: token_name(name)?,
        token: TokenHash(hash),
        rights: rights.parse().map_err(|error| format!("{error}"))?,
        prefixes: words.map(|word| percent_decode_str(word).collect()).collect(),
    })
}

/// Checks the name of a token.
pub(crate) fn token_name(text: &str) -> Result<String, String> {
    match text {
        ANONYMOUS | NODE | DEFAULT => Err(format!("\"{text}\" is the name of other requests: choose another one")),
        _ => name(text),
    }
}

/// Writes a line of the file.
pub(crate) fn line(grant: &Grant) -> String {
    let prefix = |prefix: &Vec<u8>| format!(" {}", percent_encode(prefix, ENCODED));
    let prefixes: String = grant.prefixes.iter().map(prefix).collect();
    format!("{} {HASH}{} {}{prefixes}\n", grant.name, hex::encode(grant.token.0), grant.rights)
}

#[cfg(test)]
mod tests {
    use sloop_runtime::clients::access::{Right, Rights};

    use super::*;

    #[test]
    fn a_line_is_read_as_it_was_written() {
        let grant = Grant {
            name: "shop".to_owned(),
            token: TokenHash::of(b"secret"),
            rights: Rights::of(&[Right::Read, Right::Write]),
            prefixes: vec![b"cart:".to_vec(), b"a b%#\xff\n".to_vec()],
        };
        let line = line(&grant);
        let hash = "2bb80d537b1da3e38bd30361aa855686bde0eacd7162fef6a25fe97bf527a25b";
        assert_eq!(line, format!("shop sha256:{hash} read,write cart: a%20b%25#%FF%0A\n"));
        let all = Grant { token: TokenHash::of(b"other"), prefixes: vec![], ..grant.clone() };
        let text = format!("# a comment\n\n{line}  {}", super::line(&all));
        assert_eq!(parse(&text), Ok(vec![grant, all]));
    }

    #[test]
    fn a_mistake_is_reported_with_its_line() {
        let hash = format!("sha256:{}", "0".repeat(64));
        for (text, why) in [
            ("\nshop\n".to_owned(), "line 2: a line has a name"),
            (format!("a {hash} fly"), "line 1: \"fly\" is no right"),
            (format!("a {hash} read\nb {hash} read"), "line 2: line 1 has the same token"),
            (format!("node {hash} read"), "line 1: \"node\" is the name of other requests"),
            (format!("a/b {hash} read"), "line 1: \"a/b\" is not a name"),
            ("a secret read".to_owned(), "line 1: a hash begins with sha256:"),
            ("a sha256:12 read".to_owned(), "line 1: sha256: needs 64 hexadecimal digits"),
        ] {
            let refused = parse(&text).unwrap_err();
            assert!(refused.starts_with(why), "{text:?}: {refused}");
        }
    }
}
