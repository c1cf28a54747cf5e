//! Tests eventual mode.

mod admin;
mod basics;
mod changed_apply;
mod client;
mod conflicts;
mod decommission;
mod empty_reads;
mod evicted_sessions;
mod faults;
mod finality;
mod idle;
mod init;
mod merge;
mod new_disk;
mod new_node;
mod notices;
mod operator;
mod panics;
mod receipts;
mod relay;
mod restarts;
mod split_brain;
mod storage;
mod timers;
mod unread_notices;
mod values;
