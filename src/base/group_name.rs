//! The name of a group: the cluster's name, and two numbers.

/// What follows the cluster's name in the name of a group.
pub(crate) fn suffix(index: u32, count: u32) -> String {
    format!("-{index}-of-{count}")
}

/// The group's number and the number of groups, if this is the name of a group.
pub(crate) fn numbers(cluster: &str) -> Option<(u32, u32)> {
    let (name, count) = cluster.rsplit_once("-of-")?;
    let (index, count) = (name.rsplit_once('-')?.1.parse().ok()?, count.parse().ok()?);
    (index < count).then_some((index, count))
}
