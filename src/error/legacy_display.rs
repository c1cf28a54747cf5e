//! Rewords legacy phrases for local output.
//!
//! Older builds search the messages that a node sends for fixed phrases, so those phrases cannot
//! change on the wire. No build parses a log line or the printed output of `sixbells why`, so these
//! can use clearer wording.

/// Legacy phrases and their replacements, which are applied in order.
const REPLACEMENTS: &[(&str, &str)] = &[
    (
        "the other side does not accept this one's secret or certificate",
        "the peer rejected the local secret or certificate",
    ),
    (
        "the other side: it has another secret, or a certificate of another authority",
        "the peer has a different secret, or a certificate from an untrusted CA",
    ),
    ("the other side: its certificate", "the peer's certificate"),
    ("does not have the host that was called", "does not match the host name"),
    ("is not let in: see", "is denied access; see"),
    ("refused: this is ", "the address belongs to "),
    ("not decodable as", "failed to decode"),
];

/// Replaces the legacy phrases in `message`. Never send the result to another node or a client.
pub(crate) fn reword(message: &str) -> String {
    REPLACEMENTS.iter().fold(message.to_owned(), |text, &(old, new)| text.replace(old, new))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rewords_legacy_phrases_and_keeps_the_details() {
        assert_eq!(
            reword("db1:7001: refused: this is node 3, not node 4"),
            "db1:7001: the address belongs to node 3, not node 4"
        );
        assert_eq!(
            reword("the other side: its certificate does not have the host that was called: db1"),
            "the peer's certificate does not match the host name: db1"
        );
    }
}
