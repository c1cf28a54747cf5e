//! Measures the disk's throughput for a replicated log, without replication.
//!
//! One thread stands for each node. It appends a batch to its own file and calls `fdatasync`, over
//! and over. The threads share the disk with each other, as the nodes do, but never wait for each
//! other. Unlike the nodes, they write no snapshots and delete nothing during the measurement.

use std::{
    fs::File,
    io::{self, Write},
    thread,
    time::{Duration, Instant},
};

use crate::process::temp_data_dir;

/// A writer stops early at this file size, so that a fast disk does not fill up.
const FILE_BYTES_MAX: usize = 1 << 30;

/// Runs `writers` writers for `duration`, and returns the mean bytes per second of **one** writer.
/// Every node stores every write, so that is the figure to compare with a cluster's throughput.
///
/// # Errors
/// Fails on a disk error.
pub fn plain_writers(
    writers: usize,
    batch_bytes: usize,
    duration: Duration,
) -> anyhow::Result<f64> {
    let dir = temp_data_dir()?;
    let batch = vec![7; batch_bytes];
    let files = (0..writers).map(|index| File::create(dir.path().join(index.to_string())));
    let files = files.collect::<io::Result<Vec<_>>>()?;
    let rate = thread::scope(|scope| {
        let spawn = |file| scope.spawn(|| append_batches(file, &batch, duration));
        let threads: Vec<_> = files.into_iter().map(spawn).collect();
        let mut total = 0.0;
        for thread in threads {
            total += thread.join().map_err(|_panic| anyhow::anyhow!("a writer panicked"))??;
        }
        anyhow::Ok(total / writers as f64)
    })?;
    // Freeing gigabytes keeps the disk busy for a while, which would stall the next measurement.
    dir.close()?;
    rustix::fs::sync();
    thread::sleep(duration);
    Ok(rate)
}

/// Returns the bytes per second that became durable.
fn append_batches(mut file: File, batch: &[u8], duration: Duration) -> io::Result<f64> {
    let started = Instant::now();
    let mut written = 0;
    while started.elapsed() < duration && written < FILE_BYTES_MAX {
        file.write_all(batch)?;
        file.sync_data()?;
        written += batch.len();
    }
    Ok(written as f64 / started.elapsed().as_secs_f64())
}
