//! The paths that users give, and the small text files that they write.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use encoding_rs_io::DecodeReaderBytesBuilder;

/// Parses a local path. It rejects what was meant for a shell or another tool, such as `~/x` or `s3://bucket`, which
/// the file system would take for a directory `~` or `s3:`.
pub(super) fn parse_path<P: From<String>>(text: &str) -> Result<P, String> {
    if text.is_empty() {
        return Err("an empty path".to_owned());
    }
    let first = text.split('/').next().unwrap_or(text);
    let problem = if first.starts_with(['~', '$']) {
        format!("no shell has expanded {first}: give the full path")
    } else if first.contains(':') && !has_time_of_day(first) && !Path::new(text).is_file() {
        "this is a URL or a remote path, but sloop only uses local files: give a path, and copy the data with another \
         tool. A backup can be piped, as in `sloop backup create - | aws s3 cp - URL`"
            .to_owned()
    } else {
        return Ok(text.to_owned().into());
    };
    Err(format!("{problem}. For a local file of this name, write ./{text}"))
}

/// Returns whether the first colon in a name is that of a time, as in `backup-02:30`.
fn has_time_of_day(name: &str) -> bool {
    let shape = name.replace(|c: char| c.is_ascii_digit(), "0");
    shape
        .split_once(':')
        .is_some_and(|(before, after)| before.ends_with("00") && after.starts_with("00") && !after.starts_with("000"))
}

/// Returns a text as UTF-8 without a byte order mark. The input is UTF-8, unless such a mark says that it is UTF-16.
pub(super) fn decode<R: Read>(input: R) -> impl Read + use<R> {
    DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(input)
}

/// Reads a text file of at most `max_bytes` bytes.
pub(super) fn read_text(path: &Path, max_bytes: u64) -> io::Result<String> {
    let file = File::open(path).map_err(|error| match parse_path::<String>(&path.to_string_lossy()) {
        Ok(_) => error,
        Err(reason) => io::Error::new(error.kind(), reason),
    })?;
    let mut bytes = vec![];
    file.take(max_bytes + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > max_bytes {
        return Err(io::Error::other(format!("the file has more than {max_bytes} bytes")));
    }
    io::read_to_string(decode(&bytes[..]))
        .map_err(|_| io::Error::other("the file holds binary data or text in a legacy encoding: save it as UTF-8"))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn paths_for_shells_and_other_tools_are_rejected() {
        let unexpanded = ["~", "~/x", "~ann/x", "$HOME/x", "${DIR}/x", "$(DIR)"];
        let remote = ["s3://bucket/x", "remote:x/y", "s3:", ":s3:x", "ann@host:/x", "nas01:2027/x", r"C:\backups"];
        for (texts, cause) in [(&unexpanded[..], "no shell has expanded"), (&remote, "only uses local files")] {
            for text in texts {
                let error = parse_path::<String>(text).unwrap_err();
                assert!(error.contains(cause) && error.ends_with(&format!("./{text}")), "{error}");
            }
        }
        for text in ["-", "x~", "./~/x", "./at:noon", "/a:b", "a/b:c", "2027-01-05T02:30:00+00:00", "backup-02:30/x"] {
            assert_eq!(parse_path::<String>(text).unwrap(), text);
        }
        assert!(read_text(Path::new("~/token"), 9).unwrap_err().to_string().contains("no shell has expanded ~"));
    }

    #[test]
    fn byte_order_mark_selects_the_encoding() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let read = |bytes: &[u8]| {
            fs::write(&file, bytes).unwrap();
            read_text(file.path(), 6).map_err(|error| error.to_string())
        };
        for bytes in [&b"a\xc3\xa9"[..], b"\xef\xbb\xbfa\xc3\xa9", b"\xff\xfea\0\xe9\0", b"\xfe\xff\0a\0\xe9"] {
            assert_eq!(read(bytes).unwrap(), "a\u{e9}");
        }
        assert!(read(b"a\xe9").unwrap_err().contains("save it as UTF-8"));
        assert!(read(b"1234567").unwrap_err().contains("more than 6 bytes"));
    }
}
