//! Finds a node's processes and sockets in Linux's `/proc`. Elsewhere, it finds none.

use std::fs;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

/// The inode of a socket that its process has closed.
pub(super) const CLOSED_INODE: u64 = 0;

/// Returns the inode of the socket that connects `local_port` to `remote_port`. A listening socket
/// has the remote port 0.
pub(super) fn socket_inode(local_port: u16, remote_port: u16) -> Option<u64> {
    let tables = socket_tables();
    tables.iter().filter_map(|table| find_inode(table, local_port, remote_port)).max()
}

/// Returns the kernel's tables of TCP sockets, as read after this call began.
///
/// A read takes milliseconds, so concurrent callers share one. Otherwise, a burst of connections
/// would slow the nodes, which would then time out and open even more.
fn socket_tables() -> Arc<[String; 2]> {
    static LAST_READ: Mutex<Option<(Instant, Arc<[String; 2]>)>> = Mutex::new(None);

    let called_at = Instant::now();
    let mut last_read = LAST_READ.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some((started_at, tables)) = &*last_read
        && *started_at > called_at
    {
        return tables.clone();
    }

    let started_at = Instant::now();
    let paths = ["/proc/net/tcp", "/proc/net/tcp6"];
    let tables = Arc::new(paths.map(|path| fs::read_to_string(path).unwrap_or_default()));
    *last_read = Some((started_at, tables.clone()));
    tables
}

/// Searches a table in the format of `/proc/net/tcp`, and prefers an open socket to a closed one.
///
/// The local port alone is ambiguous: the kernel shares it between connections to different
/// destinations, including closed ones in `TIME_WAIT`.
fn find_inode(table: &str, local_port: u16, remote_port: u16) -> Option<u64> {
    let port_of = |address: &str| u16::from_str_radix(address.rsplit_once(':')?.1, 16).ok();
    let inodes = table.lines().skip(1).filter_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let ports = (port_of(fields.get(1)?)?, port_of(fields.get(2)?)?);
        let inode: u64 = fields.get(9)?.parse().ok()?;
        (ports == (local_port, remote_port)).then_some(inode)
    });
    inodes.max()
}

/// Whether the process `pid`, or one of its descendants, has the socket with this `inode` open.
pub(super) fn owns_socket(pid: u32, inode: u64) -> bool {
    let socket = format!("socket:[{inode}]");
    process_tree(pid).into_iter().any(|pid| {
        let files = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
        files
            .filter_map(|file| fs::read_link(file.path()).ok())
            .any(|file| file.to_string_lossy() == socket)
    })
}

/// Returns the IDs of a process and all its descendants.
pub(super) fn process_tree(pid: u32) -> Vec<u32> {
    let mut pids = vec![pid];
    let mut index = 0;
    while let Some(pid) = pids.get(index) {
        let tasks = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
        let children =
            tasks.filter_map(|task| fs::read_to_string(task.path().join("children")).ok());
        let children: Vec<u32> = children
            .flat_map(|pids| {
                pids.split_whitespace().filter_map(|child| child.parse().ok()).collect::<Vec<_>>()
            })
            .collect();
        pids.extend(children);
        index += 1;
    }
    pids
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A connection that is attributed to no node would bypass every partition.
    #[test]
    fn socket_is_found_among_others_with_the_same_local_port() {
        let table = "\
sl local_address rem_address st tx_queue:rx_queue tr:when retrnsmt uid timeout inode
0: 0200007F:A000 00000000:0000 0A 00000000:00000000 00:00000000 00000000 0 0 11
1: 0100007F:A000 0100007F:B001 06 00000000:00000000 03:00001000 00000000 0 0 0
2: 0100007F:A000 0100007F:B002 01 00000000:00000000 00:00000000 00000000 0 0 12
3: 0200007F:A000 0100007F:B000 06 00000000:00000000 03:00001000 00000000 0 0 0
4: 0100007F:A000 0100007F:B000 01 00000000:00000000 00:00000000 00000000 0 0 13
";
        assert_eq!(find_inode(table, 0xA000, 0xB000), Some(13));
        assert_eq!(find_inode(table, 0xA000, 0xB001), Some(CLOSED_INODE));
        assert_eq!(find_inode(table, 0xA000, 0xB003), None);
    }
}
