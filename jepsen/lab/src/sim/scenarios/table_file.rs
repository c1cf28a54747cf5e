//! Checks that the table file of a [`Workbench`] stays about as large as its contents.
//!
//! The workload's rows take a few pages. A file that is much larger has had a reader that outlived
//! many checkpoints, such as a stuck trial, or a table that no checkpoint has reached.

use sixbells_jepsen::internal::{
    cluster::Cluster,
    scenarios::{Run, Scenario, Steps},
};

use crate::machine::Workbench;

/// A node lets a stuck trial cost 2 MiB. The rest is for the contents and redb's own pages.
const FILE_BYTES_MAX: u64 = 3 << 20;

/// The file never shrinks, so one check at the end also covers the time before.
pub(crate) struct TableFileSize;

impl Scenario<Workbench> for TableFileSize {
    fn after_healing<'a>(&'a self, run: &'a mut Run<Workbench>) -> Steps<'a> {
        Box::pin(async { check_size(&run.cluster) })
    }
}

fn check_size(cluster: &Cluster<Workbench>) -> Result<(), String> {
    for node in cluster.active_nodes() {
        let Some(bytes) = cluster.disk(node).and_then(|disk| disk.tables_bytes()) else { continue };
        if bytes > FILE_BYTES_MAX {
            return Err(format!(
                "the table file of node {node} has grown to {bytes} bytes, but its rows need at \
                 most {FILE_BYTES_MAX}"
            ));
        }
    }
    Ok(())
}
