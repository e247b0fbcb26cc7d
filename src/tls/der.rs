//! Splits DER (X.690) into its elements.
//!
//! The input may come from an unauthenticated peer, so every access is bounds-checked. `yasna`, which rcgen depends on,
//! is not an option, because it panics on huge lengths.

/// One element of a DER encoding.
#[derive(Clone, Copy, Debug)]
pub(super) struct Element<'a> {
    pub tag: u8,
    pub content: &'a [u8],
}

pub(super) const BOOLEAN: u8 = 0x01;
pub(super) const INTEGER: u8 = 0x02;
pub(super) const OBJECT_IDENTIFIER: u8 = 0x06;
const SEQUENCE: u8 = 0x30;

/// Returns the elements of the sequence that `der` encodes, or `None` if it encodes anything else.
pub(super) fn sequence(der: &[u8]) -> Option<Vec<Element<'_>>> {
    match split(der)?[..] {
        [Element { tag: SEQUENCE, content }] => split(content),
        _ => None,
    }
}

impl<'a> Element<'a> {
    /// Returns the elements of a sequence or a set, or `None` if they are malformed.
    pub(super) fn children(&self) -> Option<Vec<Element<'a>>> {
        split(self.content)
    }

    /// Reads a time in one of the two formats of RFC 5280, §4.1.2.5, as seconds since 1970. Earlier times become 0.
    pub(super) fn time(&self) -> Option<u64> {
        let digits = self.content.strip_suffix(b"Z").filter(|digits| digits.iter().all(u8::is_ascii_digit))?;
        let (pairs, []) = digits.as_chunks::<2>() else { return None };
        let numbers: Vec<u64> =
            pairs.iter().map(|[tens, ones]| u64::from((tens - b'0') * 10 + (ones - b'0'))).collect();
        let (year, rest) = match numbers[..] {
            [year, _, _, _, _, _] => (year + if year < 50 { 2000 } else { 1900 }, &numbers[1..]),
            [century, year, ..] => (century * 100 + year, &numbers[2..]),
            _ => return None,
        };
        let &[month @ 1..=12, day @ 1..=31, hour, minute, second] = rest else { return None };
        if year < 1970 {
            return Some(0);
        }
        // In years that start in March, the leap day comes last. 1970-01-01 is day 719,468 of that calendar.
        let (year, month) = if month < 3 { (year - 1, month + 9) } else { (year, month - 3) };
        let days = 365 * year + year / 4 - year / 100 + year / 400 + (153 * month + 2) / 5 + day - 1 - 719_468;
        Some(((days * 24 + hour) * 60 + minute) * 60 + second)
    }
}

fn split(mut bytes: &[u8]) -> Option<Vec<Element<'_>>> {
    let mut elements = vec![];
    while let [tag, length, rest @ ..] = bytes {
        let (length, rest) = match *length {
            short @ 0..=0x7f => (usize::from(short), rest),
            long @ 0x81..=0x83 => {
                let (digits, rest) = rest.split_at_checked(usize::from(long - 0x80))?;
                (digits.iter().fold(0, |length, digit| length << 8 | usize::from(*digit)), rest)
            }
            _ => return None,
        };
        let (content, rest) = rest.split_at_checked(length)?;
        elements.push(Element { tag: *tag, content });
        bytes = rest;
    }
    bytes.is_empty().then_some(elements)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_read_in_both_formats() {
        let time = |text: &str| Element { tag: 0, content: text.as_bytes() }.time();
        assert_eq!(time("700101000000Z"), Some(0));
        assert_eq!(time("500101000000Z"), Some(0));
        assert_eq!(time("240229123456Z"), Some(1_709_210_096));
        assert_eq!(time("21000301000000Z"), Some(4_107_542_400));
        assert_eq!(time("99991231235959Z"), Some(253_402_300_799));
        for malformed in ["", "Z", "2402291234Z", "241329123456Z", "240229123456+0100"] {
            assert_eq!(time(malformed), None, "{malformed}");
        }
    }
}
