//! Shard cluster names, which have the form `<cluster>-<index>-of-<count>`.

/// Returns the suffix that a shard appends to the cluster name.
pub(crate) fn suffix(index: u32, count: u32) -> String {
    format!("-{index}-of-{count}")
}

/// Parses the shard index and shard count. Returns `None` for an unsharded cluster.
pub(crate) fn parse(cluster: &str) -> Option<(u32, u32)> {
    let (name, count) = cluster.rsplit_once("-of-")?;
    let index = name.rsplit_once('-')?.1.parse().ok()?;
    let count = count.parse().ok()?;
    (index < count).then_some((index, count))
}
