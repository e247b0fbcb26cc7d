//! Hides secrets in error messages, which often repeat what the user has typed, and end up in logs and bug reports.

use std::ffi::OsString;

use super::token::TOKEN_PREFIX;

const HIDDEN: &str = "***";

/// The endings of the names of options, variables and URL parameters whose values are secrets.
const SECRET_NAMES: [&str; 5] = ["token", "secret", "password", "pass", "auth"];

/// The endings of the names of options and variables whose values are addresses.
const ADDRESS_NAMES: [&str; 6] = ["addr", "http", "join", "listen", "redis", "advertise"];

/// Number of hexadecimal digits from which a word with [`TOKEN_PREFIX`] counts as a token.
const MIN_TOKEN_DIGITS: usize = 32;

/// Returns `message` without the secrets in the arguments and settings of this process.
pub(super) fn redact(message: &str) -> String {
    let text = |word: OsString| word.into_string().unwrap_or_else(|word| escape_bytes(word.as_encoded_bytes()));
    let mut words = Vec::from_iter(std::env::args_os().skip(1).map(text));
    for (name, value) in std::env::vars_os() {
        // A setting counts like an option: `SLOOP_HTTP_ADDR=x` like `--HTTP_ADDR=x`.
        if let Some(name) = text(name).strip_prefix("SLOOP_") {
            words.push(format!("--{name}={}", text(value)));
        }
    }
    redact_words(message, &words)
}

fn redact_words(message: &str, words: &[String]) -> String {
    let mut text = message.to_owned();
    let is_import = words.iter().any(|word| word == "import");
    let mut previous = "";
    for word in words {
        // The value of an option may also follow a stray space or `=`, or share its word.
        let (option, value) = match word.split_once(['=', ' ', ':']) {
            Some((option, value)) if option.starts_with("--") => (option, value),
            _ if word == "=" => continue,
            _ => (previous, word.as_str()),
        };
        if option.starts_with('-') && is_secret_name(option) {
            // A secret may be an ordinary word, so it is hidden only where the parsers of arguments repeat it.
            let (spaced, joined) = (format!("argument: {option} "), format!("argument: {option}:"));
            for before in ["argument: ", "unknown option ", &spaced, &joined] {
                hide(&mut text, before, value, "");
            }
            for quote in ["'", "\""] {
                hide(&mut text, quote, value, quote);
            }
        }
        if let Some((name, value)) = split_attached_value(word) {
            // The parser repeats only the part before a `=`.
            for value in [value, value.split('=').next().unwrap_or_default()] {
                for before in ["argument: ", "option "] {
                    hide(&mut text, &format!("{before}{name}"), value, "");
                }
            }
        }
        hide_credentials(&mut text, value, is_import || is_address_name(option));
        for (name, value) in word.split(['?', '&']).filter_map(|pair| pair.split_once('=')) {
            if is_secret_name(name) {
                hide(&mut text, &format!("{name}="), value, "");
            }
        }
        previous = if value.is_empty() { option } else { word };
    }
    // The rest may come from a file.
    for word in message.split_whitespace() {
        // The advice on how to write a URL has no secret.
        if word.contains("://") && !word.contains("PASSWORD@HOST") {
            hide_credentials(&mut text, word, true);
        }
        for rest in word.split(TOKEN_PREFIX).skip(1) {
            let digits = rest.bytes().take_while(u8::is_ascii_hexdigit).count();
            if digits >= MIN_TOKEN_DIGITS {
                hide(&mut text, TOKEN_PREFIX, &rest[..digits], "");
            }
        }
    }
    text
}

/// Splits a word such as `-aSECRET` or `--tokenSECRET`, as other programs take a password or a typo produces it.
fn split_attached_value(word: &str) -> Option<(&str, &str)> {
    let len = match word.strip_prefix("--") {
        Some(rest) => "--".len() + SECRET_NAMES.iter().find(|name| rest.starts_with(*name))?.len(),
        None => word.strip_prefix('-')?.starts_with(char::is_alphabetic).then_some("-a".len())?,
    };
    word.split_at_checked(len).filter(|(_, value)| !value.starts_with(['-', '=', ' ', ':']))
}

fn is_secret_name(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    SECRET_NAMES.iter().any(|ending| name.ends_with(ending))
}

fn is_address_name(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    name.starts_with("--") && ADDRESS_NAMES.iter().any(|ending| name.ends_with(ending))
}

/// Hides the user name and password of a word, if it is an address. A key such as `user:ada@example.com` is not.
fn hide_credentials(text: &mut String, word: &str, is_address: bool) {
    let Some((before, host)) = word.rsplit_once('@') else { return };
    let credentials = match before.split_once("://") {
        Some((_scheme, credentials)) => credentials,
        None if is_address || before.starts_with(':') || (before.contains(':') && host.contains(':')) => before,
        None => return,
    };
    hide(text, "", credentials, "@");
    // A list of addresses is split at commas, even those in a password.
    if credentials.contains(',') {
        for part in credentials.split(',') {
            hide(text, "", part.trim(), "");
        }
    }
}

/// Hides a secret wherever it stands between `before` and `after`, as it is or escaped.
fn hide(text: &mut String, before: &str, secret: &str, after: &str) {
    if secret.is_empty() {
        return;
    }
    let quoted = format!("{secret:?}");
    for form in [secret, &quoted[1..quoted.len() - 1], &escape_bytes(secret.as_bytes())] {
        *text = text.replace(&format!("{before}{form}{after}"), &format!("{before}{HIDDEN}{after}"));
    }
}

fn escape_bytes(bytes: &[u8]) -> String {
    bytes.escape_ascii().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn redacted(message: &str, words: &[&str]) -> String {
        redact_words(message, &Vec::from_iter(words.iter().map(|word| (*word).to_owned())))
    }

    #[test]
    fn credentials_of_an_address_are_hidden() {
        for (word, expected) in [
            ("redis://:hunter2@db:6379/0", "redis://***@db:6379/0"),
            ("rediss://ada:hu/nt@er 2\"@db", "rediss://***@db"),
            ("https://hunter2@db", "https://***@db"),
            ("ada:hunter2@db:6379", "***@db:6379"),
            (":hunter2@db", "***@db"),
            ("redis://db?db=1&password=hunter2", "redis://db?db=1&password=***"),
            ("SLOOP_TOKEN=hunter2", "SLOOP_TOKEN=***"),
        ] {
            let message = format!("cannot read {word} or {word:?}");
            assert_eq!(redacted(&message, &["load", word]), format!("cannot read {expected} or {expected:?}"));
        }
        assert_eq!(redacted("--addr ada:pw@db: no port", &["--addr=ada:pw@db"]), "--addr ***@db: no port");
        assert_eq!(
            redacted("--addr redis://:hun: bad", &["--addr", "redis://:hun,ter2@db"]),
            "--addr redis://***: bad"
        );
    }

    #[test]
    fn mistyped_secrets_are_hidden() {
        for (word, words, expected) in [
            ("hunter2", &["--token=", "hunter2"][..], "***"),
            ("hunter2", &["--token", "=", "hunter2"], "***"),
            ("--token hunter2", &["--token hunter2"], "--token ***"),
            ("--token:hunter2", &["--token:hunter2"], "--token:***"),
            ("--tokenhunter2", &["--tokenhunter2"], "--token***"),
            ("--tokenhunter", &["--tokenhunter=="], "--token***"),
            ("-ahunter2", &["-ahunter2"], "-a***"),
            ("--token-path", &["--token-path"], "--token-path"),
            ("ada:hunter2@db", &["import", "a.csv", "ada:hunter2@db"], "***@db"),
            ("hunter2@db", &["get", "--HTTP_ADDR=hunter2@db"], "***@db"),
        ] {
            let message = format!("Unrecognized argument: {word}");
            assert_eq!(redacted(&message, words), format!("Unrecognized argument: {expected}"));
        }
    }

    #[test]
    fn secrets_from_files_are_hidden() {
        let message = format!("line 1: redis://:hunter2@db is not an address, and sloop_{} no name", "0f".repeat(32));
        assert_eq!(redacted(&message, &[]), "line 1: redis://***@db is not an address, and sloop_*** no name");
    }

    #[test]
    fn other_text_is_unchanged() {
        for (message, words) in [
            ("wrong token at 127.0.0.1", &["--token", "wrong", "--token=1"][..]),
            ("user:ada@example.com has no value", &["get", "user:ada@example.com"]),
            ("use redis://:PASSWORD@HOST, and watch sloop_backup_age", &[]),
            ("cannot read 'secrets'", &["--token-file", "secrets"]),
        ] {
            assert_eq!(redacted(message, words), message);
        }
    }
}
