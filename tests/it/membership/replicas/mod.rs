//! Tests replicas, which form, grow and heal their cluster without an operator.

mod fleet;
mod guards;
mod healing;
mod old_volumes;
mod on_disk;
mod recent_disks;
