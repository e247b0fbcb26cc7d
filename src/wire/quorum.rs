//! The quorum of a request, as the protocol encodes it in one byte: 0 for the cluster's default, a number of replicas,
//! or [`LOCAL_QUORUM`].

use crate::limits::MAX_REPLICATION_FACTOR;

/// The quorum that is a majority of the key's replicas in the region of the node that receives the request, like
/// Cassandra's `LOCAL_QUORUM`. If that region has no replica of the key, it is a majority of all replicas.
pub const LOCAL_QUORUM: u8 = 0x80;

const _: () = assert!(MAX_REPLICATION_FACTOR < LOCAL_QUORUM);

/// Parses `local`, or a number of replicas from 1 to [`MAX_REPLICATION_FACTOR`].
///
/// # Errors
/// For any other text, a message that says what is valid.
pub fn parse_quorum(text: &str) -> Result<u8, String> {
    match text.parse() {
        Ok(replicas @ 1..=MAX_REPLICATION_FACTOR) => Ok(replicas),
        _ if text == "local" => Ok(LOCAL_QUORUM),
        _ => Err(format!("expected a number of replicas from 1 to {MAX_REPLICATION_FACTOR}, or `local`")),
    }
}

/// Formats a quorum as [`parse_quorum`] reads it.
pub fn format_quorum(quorum: u8) -> String {
    if quorum == LOCAL_QUORUM { "local".to_owned() } else { quorum.to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_word_selects_a_local_quorum() {
        for text in ["1", "3", "local"] {
            assert_eq!(parse_quorum(text).map(format_quorum).as_deref(), Ok(text));
        }
        for text in ["", "0", "128", "-1", "all"] {
            assert!(parse_quorum(text).is_err(), "{text}");
        }
    }
}
