//! Reads and writes the archives in `tests/compat/data`.

use std::{path::Path, process::Command};

/// Archives `entry`, which is relative to `dir`.
pub(crate) fn pack(archive: impl AsRef<Path>, dir: &Path, entry: &str) {
    run("czf", archive.as_ref(), &["-C", dir.to_str().unwrap(), entry]);
}

pub(crate) fn unpack(archive: impl AsRef<Path>, dir: &Path) {
    run("xzf", archive.as_ref(), &["-C", dir.to_str().unwrap()]);
}

/// Returns the only file in `fixture`, which is relative to `tests/compat/data`.
pub(crate) fn read_fixture(fixture: &str) -> Vec<u8> {
    run("xzOf", &Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/compat/data").join(fixture), &[])
}

pub(crate) fn run(flags: &str, archive: &Path, arguments: &[&str]) -> Vec<u8> {
    let output = Command::new("tar").arg(flags).arg(archive).args(arguments).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}
