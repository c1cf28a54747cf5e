//! Tests crashes, disk faults and the loss of a quorum, and the tools that deal with them.

mod backup;
mod corruption;
mod crashes;
mod deposed_leader;
mod disk_rollback;
mod faults;
mod lost_disk;
mod offline;
mod older_build;
mod repair;
mod split_brain;
mod survivors;
mod two_clusters;
