//! The protocol version, and its negotiation in message headers. A *build* is a version of sixbells
//! itself, as opposed to the application version.
//!
//! Replies are encoded by position, so a requester announces the highest protocol version that it
//! can decode. The message header has no field for that, so the version reuses the request ID field
//! (`request`). The server omits any newer fields from its reply, and reports the version that it
//! chose in the same header field.
//!
//! The layout of the 128-bit field, from the most significant bit:
//!
//! ```text
//! magic u64 | cluster tag u32 | reply version u16 | requester's version u16
//! ```

/// The highest protocol version that this build understands. Nodes and clients announce it in the
/// handshake. It gates both versioned responses and new kinds of log entries.
pub(crate) const PROTOCOL_VERSION: u16 = 20;

/// The lowest protocol version that the handshake accepts: that of the previous release.
pub(crate) const PROTOCOL_VERSION_MIN: u16 = 19;

/// Marks a `request` field that carries versions: "formats!" in ASCII.
const MAGIC: u64 = 0x666f_726d_6174_7321;

/// The header field of a request for a versioned reply. The reply version is not set yet (0).
pub(crate) const REQUEST_HEADER: u128 = pack_versions(PROTOCOL_VERSION, 0);

/// Like [`REQUEST_HEADER`], but includes the upper half of the sender's cluster ID.
pub(crate) const fn request_header_with_cluster(cluster_id: u64) -> u128 {
    REQUEST_HEADER | (cluster_tag(cluster_id) as u128) << 32
}

/// Whether a request may come from `cluster_id`. A header without a cluster tag always matches,
/// and so does an unset ID (0) on either side.
pub(crate) fn may_be_from_cluster(header: u128, cluster_id: u64) -> bool {
    let sender_tag = header >> 32 & u128::from(u32::MAX);
    let has_magic = header >> 64 == u128::from(MAGIC);
    !has_magic
        || sender_tag == 0
        || cluster_id == 0
        || sender_tag == u128::from(cluster_tag(cluster_id))
}

/// Returns the *cluster tag*: the upper half of a cluster ID. 0 is reserved for an unset ID.
const fn cluster_tag(cluster_id: u64) -> u32 {
    let upper_half = (cluster_id >> 32) as u32;
    if upper_half == 0 && cluster_id != 0 { 1 } else { upper_half }
}

/// Builds the header field from the requester's highest version and the reply's version.
pub(crate) const fn pack_versions(max_version: u16, reply_version: u16) -> u128 {
    (MAGIC as u128) << 64 | (reply_version as u128) << 16 | max_version as u128
}

/// The protocol versions in a message header. Both are 0 if the header carries none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Versions {
    /// The highest version that the requester can decode.
    pub(crate) requester: u16,
    /// The version that the reply is encoded in.
    pub(crate) reply: u16,
}

impl Versions {
    pub(crate) fn from_header(header: u128) -> Self {
        if header >> 64 != u128::from(MAGIC) {
            return Self::default();
        }
        let version_at = |shift: u32| u16::try_from(header >> shift & 0xffff).unwrap_or(0);
        Self { requester: version_at(0), reply: version_at(16) }
    }
}
