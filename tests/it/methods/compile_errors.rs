//! Compiles the programs in `rejected/`, and compares the diagnostics with their `//~` comments.
//!
//! This calls rustc on the library that Cargo has already built. trybuild would build the library
//! and its dependencies a second time.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
};

fn paths_in(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir).into_iter().flatten().map(|entry| entry.unwrap().path())
}

/// Returns the directories of all that Cargo has built: `build/<package>/<hash>/out`.
fn output_dirs() -> Vec<PathBuf> {
    let executable = env::current_exe().unwrap();
    let build = executable.ancestors().find(|dir| dir.ends_with("build")).unwrap();
    paths_in(build).flat_map(|package| paths_in(&package)).map(|unit| unit.join("out")).collect()
}

/// Returns the newest build of the library in `dirs`. Older ones may be from other sources.
fn library_in(dirs: &[PathBuf]) -> PathBuf {
    let builds = dirs.iter().flat_map(|dir| paths_in(dir)).filter(|path| {
        let name = path.file_name().unwrap().to_str().unwrap();
        name.starts_with("libsixbells-") && name.ends_with(".rlib")
    });
    builds.max_by_key(|path| path.metadata().unwrap().modified().unwrap()).unwrap()
}

fn program(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it/methods/rejected").join(name)
}

/// Prepares to run rustc or rustdoc on `program`, with the library under the name `bells`.
fn command(tool: &str, program: &Path, output_dir: &Path) -> Command {
    let dependencies = output_dirs();
    let mut command = Command::new(tool);
    command
        .args(["--edition=2024", "--crate-type=lib", "--error-format=short"])
        .arg(format!("--extern=bells={}", library_in(&dependencies).display()))
        .args(dependencies.iter().map(|dir| format!("-Ldependency={}", dir.display())))
        .arg(format!("--out-dir={}", output_dir.display()))
        .arg(program);
    command
}

/// Asserts that each `//~ text` comment matches one diagnostic on its line, and that there are no
/// other diagnostics.
fn assert_diagnostics(name: &str) {
    let program = program(name);
    let source = fs::read_to_string(&program).unwrap();
    let mut expected = Vec::new();
    for (number, line) in (1_usize..).zip(source.lines()) {
        expected.extend(line.split("//~").skip(1).map(|text| (number, text.trim())));
    }

    let dir = tempfile::tempdir().unwrap();
    let output = command("rustc", &program, dir.path()).arg("--emit=metadata").output().unwrap();
    let messages = String::from_utf8(output.stderr).unwrap();

    let prefix = format!("{}:", program.display());
    for diagnostic in messages.lines().filter_map(|line| line.strip_prefix(&prefix)) {
        let is_match = |(number, text): &(usize, &str)| {
            diagnostic.starts_with(&format!("{number}:")) && diagnostic.contains(text)
        };
        let Some(position) = expected.iter().position(is_match) else {
            panic!("unexpected: {diagnostic}\n\n{messages}");
        };
        expected.remove(position);
    }
    assert!(expected.is_empty(), "missing: {expected:#?}\n\n{messages}");
}

#[test]
fn each_mistake_is_reported_once_on_its_line() {
    assert_diagnostics("signatures.rs");
}

#[test]
fn misused_guard_is_reported_at_its_attribute() {
    assert_diagnostics("guards.rs");
}

/// Lints run only on a program without errors.
#[test]
fn unawaited_call_warns_and_generated_code_does_not() {
    assert_diagnostics("lints.rs");
}

#[test]
fn doc_comments_appear_on_the_handle() {
    let dir = tempfile::tempdir().unwrap();

    let output = command("rustdoc", &program("lints.rs"), dir.path()).output().unwrap();

    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let page = fs::read_to_string(dir.path().join("lints/struct.ShopHandle.html")).unwrap();
    assert!(page.contains("Sells an item."));
}
