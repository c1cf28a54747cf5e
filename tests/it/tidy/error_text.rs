//! Lints that keep the library from deciding by the text of an error.

use super::{Source, assert_no_violations, without_tests};

/// The files that may parse error text: only the wire format of an error.
const ERROR_PARSERS: [&str; 1] = ["src/error/coded.rs"];

/// The files that parse text other than errors, each with what it parses.
const TEXT_PARSERS: &[(&str, &str)] = &[
    ("src/config/shard_name.rs", "names of clusters"),
    ("src/storage/identity.rs", "names of log engines"),
    ("src/schema/probe.rs", "names of types"),
    ("src/schema/trace.rs", "names of types"),
    ("src/node/from_env.rs", "names of variables"),
    ("src/node/admin/http.rs", "headers"),
    ("src/node/admin/mod.rs", "query strings"),
    ("src/http/mod.rs", "paths"),
    ("src/http/request.rs", "headers"),
    ("src/http/response.rs", "JSON"),
    ("src/telemetry/process.rs", "/proc"),
    ("src/telemetry/cgroup.rs", "/proc"),
    ("src/client/backend.rs", "labels of metrics"),
    ("src/config/address.rs", "addresses"),
    ("src/storage/data_dir.rs", "names of files"),
    ("src/encoding/payload/mod.rs", "names of types"),
    ("src/storage/log/page_cache.rs", "/proc"),
    ("src/storage/log/file_system.rs", "/proc"),
    ("src/storage/markers/mod.rs", "names of state machines"),
    ("src/storage/snapshot_gc.rs", "names of files"),
    ("src/storage/snapshots.rs", "names of files"),
    ("src/strong/context/cluster_view.rs", "addresses"),
    ("src/transport/tls/access.rs", "names in certificates"),
    ("src/transport/tls/files.rs", "PEM"),
    ("src/json/mod.rs", "JSON"),
    ("src/json/json_schema.rs", "names of types"),
];

/// The `str` methods that inspect a string's content.
const SEARCH_METHODS: [&str; 13] = [
    "contains",
    "starts_with",
    "ends_with",
    "find",
    "rfind",
    "split",
    "split_once",
    "rsplit_once",
    "strip_prefix",
    "strip_suffix",
    "matches",
    "match_indices",
    "eq_ignore_ascii_case",
];

/// Variable names and expressions that usually hold an error message.
const ERROR_TEXT_NAMES: [&str; 9] =
    ["error", "e", "reason", "text", "why", "fault", "said", "warning", "to_string()"];

/// Returns an excerpt wherever `code` searches an error message or compares one with a constant.
/// Unless `reads_text` is set, any search for a constant string is reported too.
fn error_text_matches(code: &str, reads_text: bool) -> Vec<String> {
    let lines = code.lines().map(str::trim).filter(|line| !line.starts_with("//"));
    // Join the lines, because a call may span several.
    let code = lines.collect::<Vec<_>>().join(" ").replace(" .", ".").replace("( ", "(");
    let is_name = |c: char| c.is_alphanumeric() || c == '_';
    let is_error_text = |before: &str| {
        let before = before.strip_suffix(".as_str()").unwrap_or(before);
        ERROR_TEXT_NAMES
            .iter()
            .any(|name| before.strip_suffix(name).is_some_and(|rest| !rest.ends_with(is_name)))
    };
    let is_constant = |after: &str| {
        let name = after.split(|c| !is_name(c) && c != ':').next().unwrap_or_default();
        let name = name.rsplit(':').next().unwrap_or_default();
        after.starts_with('"')
            || name.len() > 1
                && !name.contains(char::is_lowercase)
                && name.starts_with(char::is_alphabetic)
    };
    let searches = SEARCH_METHODS.map(|search| format!(".{search}("));
    let operators = searches.iter().map(String::as_str).chain([" == ", " != "]);
    let found =
        operators.flat_map(|operator| code.match_indices(operator)).filter(|(at, operator)| {
            let (before, after) = (&code[..*at], &code[at + operator.len()..]);
            match operator.starts_with('.') {
                true => is_error_text(before) || !reads_text && is_constant(after),
                false => is_error_text(before) && is_constant(after),
            }
        });
    let excerpt = |(at, _): (usize, &str)| {
        code[code.floor_char_boundary(at.saturating_sub(30))..code.ceil_char_boundary(at + 40)]
            .to_owned()
    };
    found.map(excerpt).collect()
}

/// Like [`without_tests`], but also `None` for the files that may parse error text.
fn library_code(source: &Source) -> Option<&str> {
    without_tests(source).filter(|_| !ERROR_PARSERS.contains(&source.path.as_str()))
}

/// Rewording a message must not change behaviour. For example, a forced recovery that failed to
/// recognize a rejection could treat a live member as lost.
#[test]
fn library_never_branches_on_error_text() {
    assert_no_violations("branch on the error code, never on an error's text", |source| {
        let reads_text = TEXT_PARSERS.iter().any(|(file, _)| *file == source.path);
        error_text_matches(library_code(source).unwrap_or_default(), reads_text)
    });
}

/// A rejection that is converted from a string has no code, so callers could not classify it.
#[test]
fn every_rejection_has_an_error_code() {
    assert_no_violations(
        "construct rejections with `Error::refused` or `Error::invalid`",
        |source| {
            let code = library_code(source)
                .filter(|_| source.path != "src/error/mod.rs")
                .unwrap_or_default();
            let constructions = code.lines().filter(|line| {
                line.replace("HandshakeError::", "").contains("Error::Refused(")
                    && line.contains(".into()")
            });
            constructions
                .filter(|line| !line.trim_start().starts_with("//"))
                .map(str::to_owned)
                .collect()
        },
    );
}

/// Tests the lint itself against realistic violations.
#[test]
fn error_text_check_detects_violations() {
    let violations = [
        r#"words.iter().any(|word| reason.contains(word))"#,
        r#"course.misled |= reason == OTHER_CLUSTER;"#,
        r#"Err(Error::Refused(why)) if why.contains(NO_MEMBER) => Ok(()),"#,
        r#"matches!(self, Error::Unknown(reason) if reason.starts_with(CARRIED_OUT))"#,
        r#"reason.map(|text| text.split(RECIPE).next())"#,
        r#"Cause::Peers(_) if self.text.contains("cannot form") => why::Cause::NoMajority,"#,
        "error\n    .to_string()\n    .contains(\"could not acquire lock\")",
    ];
    for line in violations {
        assert_eq!(error_text_matches(line, true).len(), 1, "{line}");
    }
    assert_eq!(error_text_matches(r#"renamed.contains("refused")"#, false).len(), 1);
    assert_eq!(error_text_matches(r#"renamed.contains(words::FULL)"#, false).len(), 1);
    assert!(
        error_text_matches("voters.contains(&node) && reason.code == ErrorCode::Full", false)
            .is_empty()
    );
}
