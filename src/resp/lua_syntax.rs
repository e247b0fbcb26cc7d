//! Rewrites the source of a script where the same text has another meaning in Lua 5.4 than in Redis's Lua 5.1.

/// Returns a source for Lua 5.4 with the same line numbers.
pub(crate) fn translate(mut source: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(source.len());
    let mut open_quote = None;
    loop {
        let len = match (open_quote, source) {
            (_, []) => return out,
            (Some(_), [b'\\', escaped, ..]) if is_escape(*escaped) => 2,
            // Lua 5.1 ignores any other backslash, so `\x41` is `x41`.
            (Some(_), [b'\\', escaped, rest @ ..]) => {
                out.push(*escaped);
                source = rest;
                continue;
            }
            (Some(quote), [byte, ..]) => {
                if *byte == quote {
                    open_quote = None;
                }
                1
            }
            (None, [quote @ (b'"' | b'\''), ..]) => {
                open_quote = Some(*quote);
                1
            }
            (None, [b'-', b'-', comment @ ..]) => {
                let line = || comment.iter().take_while(|byte| !matches!(byte, b'\r' | b'\n')).count();
                2 + long_bracket_len(comment).unwrap_or_else(line)
            }
            (None, _) => long_bracket_len(source).unwrap_or(1),
        };
        out.extend_from_slice(&source[..len]);
        source = &source[len..];
    }
}

fn is_escape(byte: u8) -> bool {
    byte.is_ascii_digit() || b"abfnrtv\\\"'\r\n".contains(&byte)
}

/// Returns the length of the string such as `[==[text]==]` with which `source` starts, if any.
fn long_bracket_len(source: &[u8]) -> Option<usize> {
    let level = source.strip_prefix(b"[")?.iter().take_while(|byte| **byte == b'=').count();
    if source.get(level + 1) != Some(&b'[') {
        return None;
    }
    let end = [b"]", &source[1..=level], b"]"].concat();
    Some(source.windows(end.len()).position(|window| window == end).map_or(source.len(), |start| start + end.len()))
}
