//! A JSON body whose length is known before its large values are encoded, each once however often it appears.

use std::convert::Infallible;
use std::{io, ptr};

use axum::body::Body;
use base64::Engine as _;
use bytes::Bytes;
use futures_util::stream;
use serde::Serialize;
use serde_json::ser::Formatter;

use super::BASE64;
use super::encoding::Base64Formatter;

/// Smaller values are encoded at once, because that costs less than a body in several parts.
pub(super) const MIN_DEFERRED_BYTES: usize = 32 * 1_024;

/// Marks a gap in the text. JSON escapes this byte everywhere else.
const GAP: u8 = 0;

/// JSON text with gaps for values in base64.
pub(super) struct Outline {
    text: Bytes,
    values: Vec<Bytes>,
    /// For each gap, the index of its value.
    gaps: Vec<usize>,
}

/// Leaves a gap for each byte array that is one of `values`.
struct GapFormatter<'a> {
    values: &'a [Bytes],
    gaps: &'a mut Vec<usize>,
}

impl Outline {
    /// Serialises `body`, and leaves gaps where it has large ones of these values.
    pub(super) fn new<'a>(body: &impl Serialize, values: impl Iterator<Item = &'a Bytes>) -> Outline {
        let values: Vec<Bytes> = values.filter(|value| value.len() >= MIN_DEFERRED_BYTES).cloned().collect();
        let mut text = Vec::with_capacity(1_024);
        let mut gaps = Vec::new();
        let formatter = GapFormatter { values: &values, gaps: &mut gaps };
        let mut serializer = serde_json::Serializer::with_formatter(&mut text, formatter);
        body.serialize(&mut serializer).expect("names are text and numbers are finite");
        Outline { text: text.into(), values, gaps }
    }

    /// Returns the length of the complete text, in bytes.
    pub(super) fn len(&self) -> usize {
        let encoded: usize =
            self.gaps.iter().filter_map(|index| base64::encoded_len(self.values[*index].len(), true)).sum();
        self.text.len() - self.gaps.len() + encoded
    }

    /// Fills the gaps. The body may not know its length.
    pub(super) fn into_body(self) -> Body {
        if self.gaps.is_empty() {
            return self.text.into();
        }
        Body::from_stream(stream::iter(self.into_parts().into_iter().map(Ok::<_, Infallible>)))
    }

    fn into_parts(self) -> Vec<Bytes> {
        let encoded: Vec<Bytes> = self.values.iter().map(|value| BASE64.encode(value).into()).collect();
        let mut gaps = self.gaps.iter();
        let mut parts = Vec::new();
        for text in self.text.split(|byte| *byte == GAP) {
            parts.push(self.text.slice_ref(text));
            parts.extend(gaps.next().map(|index| encoded[*index].clone()));
        }
        parts
    }
}

impl Formatter for GapFormatter<'_> {
    fn write_byte_array<W: ?Sized + io::Write>(&mut self, writer: &mut W, bytes: &[u8]) -> io::Result<()> {
        let Some(index) = self.values.iter().position(|value| ptr::eq(&value[..], bytes)) else {
            return Base64Formatter.write_byte_array(writer, bytes);
        };
        self.gaps.push(index);
        writer.write_all(&[b'"', GAP, b'"'])
    }
}

#[cfg(test)]
mod tests {
    use super::super::encoding::{Base64, encode_json};
    use super::*;

    #[test]
    fn parts_form_the_json_and_share_each_value() {
        for extra in 0..3 {
            let values = [MIN_DEFERRED_BYTES + extra, 5, 2 * MIN_DEFERRED_BYTES].map(|len| Bytes::from(vec![GAP; len]));
            let body = ("\0", [0, 1, 2, 0].map(|index| Base64(&values[index])), Base64(&values[0][1..]));
            let outline = Outline::new(&body, values.iter());
            let length = outline.len();
            let parts = outline.into_parts();

            assert_eq!(parts.concat(), encode_json(&body));
            assert_eq!((parts.len(), parts.concat().len()), (7, length));
            assert_eq!(parts[1].as_ptr(), parts[5].as_ptr());
        }
    }
}
