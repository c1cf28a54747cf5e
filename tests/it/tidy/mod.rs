//! Project-specific lints for the source code and the manual.

mod error_text;
mod layers;
mod manual;

use std::{
    fs,
    path::{Path, PathBuf},
};

struct Source {
    path: String,
    text: String,
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn sources() -> Vec<Source> {
    let mut pending: Vec<PathBuf> = ["src", "cli", "examples", "tests", "benches", "jepsen"]
        .iter()
        .map(|dir| root().join(dir))
        .collect();
    let mut found = Vec::new();
    while let Some(path) = pending.pop() {
        if path.ends_with("target") {
            // Skip the build output of packages outside the workspace.
        } else if path.is_dir() {
            pending.extend(fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = fs::read_to_string(&path).unwrap();
            let path = path.strip_prefix(root()).unwrap().to_str().unwrap().to_owned();
            found.push(Source { path, text });
        }
    }
    assert!(found.len() > 40, "only {} source files found", found.len());
    found
}

/// The code of a file, without its inline tests. `None` for a file of unit tests.
fn non_test_code(Source { path, text }: &Source) -> Option<&str> {
    let is_test = ["/tests.rs", "/tests/", "/fuzz.rs"].iter().any(|part| path.contains(part));
    text.split("mod tests {").next().filter(|_| !is_test)
}

/// Like [`non_test_code`], but also `None` outside the library.
fn without_tests(source: &Source) -> Option<&str> {
    non_test_code(source).filter(|_| source.path.starts_with("src/"))
}

/// Runs a check on every source file. Fails with `rule` and a list of all violations, if any.
fn assert_no_violations(rule: &str, check: impl Fn(&Source) -> Vec<String>) {
    let violations: Vec<String> = sources()
        .iter()
        .flat_map(|source| {
            check(source).into_iter().map(|violation| format!("{}: {violation}", source.path))
        })
        .collect();
    assert!(violations.is_empty(), "{rule}\n  {}", violations.join("\n  "));
}

#[test]
fn every_file_has_a_module_header() {
    assert_no_violations("files open with a `//!` header", |source| {
        if source.text.starts_with("//!") { Vec::new() } else { vec!["no header".into()] }
    });
}

#[test]
fn unit_tests_are_in_tests_modules() {
    assert_no_violations("put unit tests in a module named `tests`, without `#[path]`", |source| {
        let code = without_tests(source).unwrap_or_default();
        let found =
            ["#[test]", "#[tokio::test", "#[path"].into_iter().filter(|it| code.contains(it));
        found.map(|attribute| format!("contains {attribute}")).collect()
    });
}

#[test]
fn ignored_tests_have_a_reason_and_run_in_ci() {
    assert_no_violations(
        "write `#[ignore = \"REASON: run by SCRIPT\"]`, where SCRIPT calls `ignored_tests 'REASON'`",
        |source| {
            let lines = source.text.lines().map(str::trim);
            lines
                .filter(|line| line.starts_with("#[ignore"))
                .filter(|line| !is_run_by_its_script(line) && !line.contains("\"not a test: "))
                .map(str::to_owned)
                .collect()
        },
    );
}

fn is_run_by_its_script(ignore_attribute: &str) -> bool {
    let text = ignore_attribute.split('"').nth(1).unwrap_or_default();
    let Some((reason, script)) = text.split_once(": run by ") else { return false };
    let script = fs::read_to_string(root().join(script)).unwrap_or_default();
    script.contains(&format!("ignored_tests '{reason}'"))
}
