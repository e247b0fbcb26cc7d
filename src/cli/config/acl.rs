//! The ACL file, which lists the access tokens of clients and their permissions, one token per line:
//!
//! ```text
//! # name  token          permissions  key prefixes (none: all keys)
//! shop    sha256:9f86..  read,write   cart: user:
//! ```
//! The file contains only hashes, so it is not secret. A word that starts with `#` starts a comment. Special characters
//! in prefixes are percent-encoded.
//!
//! Every word after the permissions is a prefix that grants access to more keys. To avoid granting access by accident,
//! a word that looks like something else, such as a permission or a comment, is an error.

use std::collections::BTreeMap;
use std::path::Path;

use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, percent_encode};
use sloop_runtime::net::auth::{ANONYMOUS, Grant, NODE, Permission, Permissions, TokenHash};

use super::values::name;
use crate::files::read_text;

/// The name given to the access token in the `token` or `token_file` setting.
pub(crate) const DEFAULT_TOKEN_NAME: &str = "default";

/// Maximum size of an ACL file, enough for tens of thousands of tokens.
const MAX_FILE_BYTES: u64 = 4 * 1_024 * 1_024;

/// Bytes that must be percent-encoded in a prefix, because they have a special meaning in this file or in a shell.
const ESCAPED_BYTES: &AsciiSet = &CONTROLS.add(b' ').add(b'%').add(b'#').add(b'"').add(b'\'').add(b'\\');

const BYTE_ORDER_MARK: char = '\u{feff}';

const HASH_PREFIX: &str = "sha256:";

/// Reads an ACL file. A file without tokens is an error, because it would turn authentication off.
pub(super) fn read(path: &str) -> Result<Vec<Grant>, String> {
    let text = read_text(Path::new(path), MAX_FILE_BYTES).map_err(|error| format!("{path}: {error}"))?;
    match parse(&text) {
        Ok(grants) if grants.is_empty() => Err(format!("{path} has no token: add one with `sloop token add`")),
        Ok(grants) => Ok(grants),
        Err(reason) => Err(format!("{path} {reason}")),
    }
}

/// Parses an ACL file. The error names the first invalid line.
pub(crate) fn parse(text: &str) -> Result<Vec<Grant>, String> {
    let mut grants = vec![];
    let mut lines = BTreeMap::new();
    for (line, text) in (1..).zip(text.trim_start_matches(BYTE_ORDER_MARK).lines()) {
        let Some(grant) = parse_line(text).map_err(|reason| format!("line {line}: {reason}"))? else { continue };
        if let Some(first) = lines.insert(grant.token, line) {
            return Err(format!("line {line}: line {first} has the same token"));
        }
        grants.push(grant);
    }
    Ok(grants)
}

/// Parses a line. Returns `None` if it is blank or a comment.
fn parse_line(line: &str) -> Result<Option<Grant>, String> {
    if line.trim_end().contains('\r') {
        return Err("it has a carriage return without a line feed: end lines with LF or CRLF".to_owned());
    }
    let words: Vec<&str> = line.split_ascii_whitespace().collect();
    let (words, comment) = words.split_at(words.iter().position(|word| word.starts_with('#')).unwrap_or(words.len()));
    let (name, token, permissions, prefixes) = match words {
        [] => return Ok(None),
        [name, token, permissions, prefixes @ ..] => (name, token, permissions, prefixes),
        _ => return Err("expected a name, a token hash and permissions".to_owned()),
    };
    let digits = token.strip_prefix(HASH_PREFIX).ok_or_else(|| format!("the hash must start with {HASH_PREFIX}"))?;
    let mut hash = [0; 32];
    hex::decode_to_slice(digits, &mut hash)
        .map_err(|error| format!("{HASH_PREFIX} needs 64 hexadecimal digits: {error}"))?;
    if TokenHash(hash) == TokenHash::of(b"") {
        return Err("this is the hash of the empty string, which would admit clients without a token".to_owned());
    }
    let permissions: Permissions = permissions.parse().map_err(|error| format!("{error}"))?;
    if let ([], [word, ..]) = (prefixes, comment)
        && !word.trim_start_matches('#').is_empty()
        && (permissions.has(Permission::Read) || permissions.has(Permission::Write))
    {
        return Err(format!(
            "{word:?} could be a prefix, but as a comment it would allow all keys: write # as %23 in a prefix, or put \
             a space after it"
        ));
    }
    let prefixes = prefixes.iter().map(|word| parse_prefix(word)).collect::<Result<_, _>>()?;
    Ok(Some(Grant { name: token_name(name)?, token: TokenHash(hash), permissions, prefixes }))
}

/// Decodes a key prefix. Fails if the word was probably not meant as one.
fn parse_prefix(word: &str) -> Result<Vec<u8>, String> {
    let is_invisible = |c: char| c.is_control() || c.is_whitespace() || c == BYTE_ORDER_MARK;
    let problem = if word.contains('#') {
        "contains #: put a space before a comment, or write # as %23"
    } else if word.contains(['"', '\'', '\\']) {
        "has a quote or a backslash, which do not quote here: percent-encode special characters, a space as %20"
    } else if word.contains(is_invisible) {
        "has an invisible character: remove it, or percent-encode it"
    } else if word.starts_with(';') || word.starts_with("//") || word.starts_with("/*") || word == "--" {
        "looks like the start of a comment: use #, or percent-encode its first character if it is a prefix"
    } else if word == "," || word.trim_matches(',').parse::<Permissions>().is_ok() {
        "looks like a permission: remove the space, or percent-encode its first character if it is a prefix"
    } else if word.strip_prefix(HASH_PREFIX).is_some_and(|digits| digits.len() == 64) {
        "looks like the hash of another token: give each token a line of its own"
    } else {
        return Ok(percent_decode_str(word).collect());
    };
    Err(format!("the prefix {word:?} {problem}"))
}

/// Encodes a prefix so that [`parse_prefix`] accepts it.
fn encode_prefix(bytes: &[u8]) -> String {
    let word = percent_encode(bytes, ESCAPED_BYTES).to_string();
    match bytes {
        [first, rest @ ..] if parse_prefix(&word).is_err() => {
            format!("%{first:02X}{}", percent_encode(rest, ESCAPED_BYTES))
        }
        _ => word,
    }
}

/// Validates the name of an access token.
pub(crate) fn token_name(text: &str) -> Result<String, String> {
    match text {
        ANONYMOUS | NODE | DEFAULT_TOKEN_NAME => Err(format!("\"{text}\" is a reserved name: choose another one")),
        _ => name(text),
    }
}

/// Formats a grant as a line of the file.
pub(crate) fn format_line(grant: &Grant) -> String {
    let prefixes: String = grant.prefixes.iter().map(|prefix| format!(" {}", encode_prefix(prefix))).collect();
    format!("{} {HASH_PREFIX}{} {}{prefixes}\n", grant.name, hex::encode(grant.token.0), grant.permissions)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_round_trips() {
        let grant = Grant {
            name: "shop".to_owned(),
            token: TokenHash::of(b"secret"),
            permissions: Permissions::of(&[Permission::Read, Permission::Write]),
            prefixes: vec![b"cart:".to_vec(), b"a b%#\xff\n".to_vec()],
        };
        let line = format_line(&grant);
        let hash = "2bb80d537b1da3e38bd30361aa855686bde0eacd7162fef6a25fe97bf527a25b";
        assert_eq!(line, format!("shop sha256:{hash} read,write cart: a%20b%25%23%FF%0A\n"));
        let all = Grant { token: TokenHash::of(b"other"), prefixes: vec![], ..grant.clone() };
        let text = format!("# a comment\n\n{line}  {}", super::format_line(&all));
        assert_eq!(parse(&text), Ok(vec![grant, all]));
    }

    fn prefixes(rest: &str) -> Result<Vec<String>, String> {
        let grants = parse(&format!("\u{feff}shop sha256:{} read{rest}", "0".repeat(64)))?;
        Ok(grants[0].prefixes.iter().map(|prefix| String::from_utf8_lossy(prefix).into_owned()).collect())
    }

    #[test]
    fn comments_and_line_endings_add_no_prefixes() {
        for rest in
            [" cart:  # a token for the shop", "\tcart:\t#a token", " cart: #", " cart:\r\n# a b\r\n", " cart:\r"]
        {
            assert_eq!(prefixes(rest).unwrap(), ["cart:"], "{rest:?}");
        }
        for rest in [" # all keys", " ## all keys", " #", " # was #a: user:"] {
            assert_eq!(prefixes(rest).unwrap(), [""; 0], "{rest:?}");
        }
    }

    #[test]
    fn rejects_words_that_accidentally_widen_access() {
        let joined = format!(" cart:ops sha256:{} admin", "1".repeat(64));
        for (rest, expected) in [
            (" tenant#1", "contains #"),
            (" #tag:", "would allow all keys"),
            (" #a: #b:", "would allow all keys"),
            (" #a: user:", "would allow all keys"),
            (" #a: # a comment", "would allow all keys"),
            (" \"a b\"", "has a quote"),
            (" ''", "has a quote"),
            (" a\\ b", "a backslash"),
            (" a\u{a0}b", "invisible"),
            (" cart: // a shop", "start of a comment"),
            (" cart: ; a shop", "start of a comment"),
            (" write cart:", "looks like a permission"),
            (" ,write cart:", "looks like a permission"),
            (" cart:\ra b", "carriage return"),
            (&joined, "another token"),
        ] {
            let error = prefixes(rest).unwrap_err();
            assert!(error.starts_with("line 1: ") && error.contains(expected), "{rest:?}: {error}");
        }
        let empty = format!("a {HASH_PREFIX}{} read", hex::encode(TokenHash::of(b"").0));
        assert!(parse(&empty).unwrap_err().contains("without a token"));
    }

    #[test]
    fn special_prefixes_round_trip() {
        let hash = format!("{HASH_PREFIX}{}", "1".repeat(64));
        for text in ["#tag:", "tenant#1", "\"a b\"", "a\\", "a\u{a0}", "//", ";", "--", "write", ",", "%41", &hash] {
            assert_eq!(prefixes(&format!(" {}", encode_prefix(text.as_bytes()))).unwrap(), [text]);
        }
    }

    #[test]
    fn errors_include_line_number() {
        let hash = format!("sha256:{}", "0".repeat(64));
        for (text, expected) in [
            ("\nshop\n".to_owned(), "line 2: expected a name"),
            (format!("a {hash} fly"), "line 1: \"fly\" is not a permission"),
            (format!("a {hash} read\nb {hash} read"), "line 2: line 1 has the same token"),
            (format!("node {hash} read"), "line 1: \"node\" is a reserved name"),
            (format!("a/b {hash} read"), "line 1: \"a/b\" is not a name"),
            ("a secret read".to_owned(), "line 1: the hash must start with sha256:"),
            ("a sha256:12 read".to_owned(), "line 1: sha256: needs 64 hexadecimal digits"),
        ] {
            let error = parse(&text).unwrap_err();
            assert!(error.starts_with(expected), "{text:?}: {error}");
        }
    }
}
