//! Creates *golden files*, which a test records once, and which the user then commits.
//!
//! # Invariants
//!
//! - A file is never replaced.
//! - CI creates no file that outlives the test. Otherwise, a retry of the failed test would compare
//!   the code with a record of itself, and pass.

use std::{
    env,
    fs::{self, File},
    io::{self, Write},
    path::Path,
};

/// Creates the file and its folder. An error is the message with which the test must fail.
pub(crate) fn create(path: &Path, text: &str) -> Result<(), String> {
    let name = path.display();
    if is_ci() && !is_temporary(path) {
        return Err(format!(
            "{name} is missing, and nothing is recorded while `CI` is set. Run the test without \
             that variable, and commit the files that it records"
        ));
    }
    write_new(path, text).map_err(|error| format!("cannot write {name}: {error}"))
}

fn write_new(path: &Path, text: &str) -> io::Result<()> {
    if let Some(folder) = path.parent() {
        fs::create_dir_all(folder)?;
    }
    File::create_new(path)?.write_all(text.as_bytes())
}

fn is_ci() -> bool {
    env::var("CI").is_ok_and(|value| !matches!(value.as_str(), "" | "0" | "false"))
}

/// Whether `path` is inside a directory from `tempfile::tempdir`. Any other path in the system's
/// temporary directory may be a checkout, which a retry would find again.
fn is_temporary(path: &Path) -> bool {
    path.strip_prefix(env::temp_dir()).is_ok_and(|rest| rest.to_string_lossy().starts_with(".tmp"))
}
