//! Reads the folder of a check, names new files, and advises which files may be deleted.

use std::{
    cmp::Reverse,
    fs, io,
    path::{Path, PathBuf},
};

use sixbells::StateMachine;

use super::{file::RuleFile, replay::check_origin};

pub(super) struct Folder {
    path: PathBuf,
    /// The recorded sequences, each with its path as text, in the order of [`list_files`].
    pub(super) rules: Vec<(String, RuleFile)>,
    pub(super) schemas: Vec<PathBuf>,
}

impl Folder {
    /// An error is the message with which the test must fail.
    pub(super) fn read<S: StateMachine>(path: &Path) -> Result<Self, String> {
        let files = list_files(path).map_err(|e| format!("cannot list {}: {e}", path.display()))?;
        let mut folder = Self { path: path.to_owned(), rules: Vec::new(), schemas: Vec::new() };
        for (release, path) in files {
            if path.extension().is_some_and(|extension| extension == "json") {
                folder.schemas.push(path);
                continue;
            }

            let name = path.display().to_string();
            let bytes = fs::read(&path).map_err(|error| format!("cannot read {name}: {error}"))?;
            let file = RuleFile::parse(&bytes).map_err(|error| format!("{name} {error}"))?;
            check_origin::<S>(&file, &name, release)?;
            folder.rules.push((name, file));
        }
        Ok(folder)
    }

    /// Returns the first of `4.txt`, `4-label.txt`, `4-label-2.txt` and so on that is free.
    pub(super) fn unused_name(&self, release: u32, label: &str) -> String {
        let label = label.replace(|letter: char| !letter.is_alphanumeric(), "_");
        let mut name = format!("{release}.txt");
        let mut attempt = 0;
        while self.path.join(&name).exists() {
            attempt += 1;
            name = match attempt {
                1 => format!("{release}-{label}.txt"),
                _ => format!("{release}-{label}-{attempt}.txt"),
            };
        }
        name
    }

    /// Says what to do about a changed rule in the file called `name`, which records `release`.
    pub(super) fn remedy<S: StateMachine>(&self, name: &str, release: u32) -> String {
        let newest = self.rules.first().map_or(release, |(_, file)| file.header.release);
        let guard = if newest == S::RELEASE {
            let next = S::RELEASE.saturating_add(1);
            format!("Set `RELEASE` to {next}, and guard the change with `at.release() >= {next}`.")
        } else {
            format!("Guard the change with `at.release() >= {}`.", S::RELEASE)
        };
        if release == newest {
            return format!(
                "{guard}\nOnly if no cluster has run the recorded rule, delete {name}."
            );
        }

        // The newer files have passed, so only the old branch of a guard has changed.
        let old_files = self.rules.iter().filter(|(_, file)| file.header.release <= release);
        let old_names: Vec<_> = old_files.map(|(name, _)| name.as_str()).collect();
        format!(
            "If you deleted a guard because `sixbells status` allowed it, delete {}.\n\
             Otherwise, restore the rule of release {release}. {guard}",
            old_names.join(" and ")
        )
    }
}

/// Returns the files that are named like `4.txt`, `4-Gift.txt` or `4-schema.json`, with their
/// releases.
///
/// The newest release comes first, because a deleted guard is the likely cause only if all newer
/// files pass. Within a release, `4.txt` comes first, because it is the one not to delete.
fn list_files(folder: &Path) -> io::Result<Vec<(u32, PathBuf)>> {
    let entries = match fs::read_dir(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };

    let mut files = Vec::new();
    for entry in entries {
        let entry = entry?;
        if let Some((stem, "txt" | "json")) = entry.file_name().to_string_lossy().rsplit_once('.')
            && let Some(Ok(release)) = stem.split('-').next().map(str::parse)
        {
            files.push((release, entry.path()));
        }
    }
    files.sort_by_key(|(release, path)| (Reverse(*release), path.with_extension("")));
    Ok(files)
}
