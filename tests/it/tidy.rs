//! Project-specific lints for the source code and the manual.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

/// External APIs, each with the only library paths that may use it.
const CONFINED_DEPENDENCIES: [(&str, &[&str]); 6] = [
    ("bincode::", &["src/encoding/codec.rs"]),
    ("rmp_serde::", &["src/encoding/payload/msgpack.rs"]),
    // The first two files use the crate. The third refers to our own module of the same name.
    (
        "sled::",
        &["src/storage/log/sled.rs", "src/storage/log/sled/tests.rs", "src/storage/log/open.rs"],
    ),
    ("openraft::", &["src/strong/", "src/runtime/"]),
    ("tokio::net", &["src/transport/tcp/", "src/node/admin/"]),
    // The table tests corrupt their files directly. The macro runs at compile time.
    (
        "std::fs",
        &[
            "src/storage/",
            "src/runtime/platform/",
            "src/machine/table/tests/",
            "src/macros/second_block.rs",
        ],
    ),
];

struct Source {
    path: String,
    text: String,
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn sources() -> Vec<Source> {
    let mut pending: Vec<PathBuf> = ["src", "examples", "tests", "benches", "jepsen"]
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

/// The modules directly inside `parent`, by layer. A module may import only from earlier layers.
struct Layers {
    /// The crate's source folder.
    src: &'static str,
    parent: &'static [&'static str],
    rows: Vec<Vec<String>>,
    /// Items of the parent that any layer may name, separated by spaces.
    shared_items: &'static str,
}

impl Layers {
    /// The library's folders, from the table in the code tour.
    fn library() -> Self {
        let tour = fs::read_to_string(root().join("docs/code-tour.md")).unwrap();
        let table = tour.split("\n## ").find(|section| section.starts_with("Folders")).unwrap();
        let rows = Self::parse(table.lines().filter(|line| line.starts_with("| [")));
        Self { src: "src/", parent: &[], rows, shared_items: "" }
    }

    /// The modules of `parent`, from the table in its header.
    fn from_header(
        src: &'static str,
        parent: &'static [&'static str],
        shared_items: &'static str,
    ) -> Self {
        let header = fs::read_to_string(root().join(src).join(parent[0]).join("mod.rs")).unwrap();
        let rows = Self::parse(header.lines().filter(|line| line.starts_with("//! | `")));
        Self { src, parent, rows, shared_items }
    }

    /// `components_do_not_depend_on_their_node` limits the use of each mode's node type.
    fn strong() -> Self {
        Self::from_header("src/", &["strong"], "Raft Strong NodeParts")
    }

    fn eventual() -> Self {
        Self::from_header("src/", &["eventual"], "Eventual")
    }

    /// The shared items are re-exports from `world`, the lowest layer.
    fn sim() -> Self {
        let shared = "Host Links LoggedEntry Observation OpOutcome Replica SimNetwork SimRuntime";
        Self::from_header("jepsen/src/", &["sim"], shared)
    }

    /// Returns the quoted names in the first column of each row.
    fn parse<'a>(table: impl Iterator<Item = &'a str>) -> Vec<Vec<String>> {
        let names = |row: &str| {
            let quoted = row.split('|').nth(1).unwrap().split('`').skip(1).step_by(2);
            quoted.map(|name| name.trim_end_matches('/').to_owned()).collect()
        };
        table.map(names).collect()
    }

    fn layer_of(&self, name: &str) -> Option<usize> {
        self.rows.iter().position(|row| row.iter().any(|known| known == name))
    }

    /// The imports in a file that violate the layering. The parent's re-exports are
    /// violations too, because they hide which module an item comes from.
    fn violations(&self, path: &str, code: &str) -> Vec<String> {
        // The files directly in `src/` are entry points, which may import anything.
        let Some(file) = path.strip_prefix(self.src).filter(|file| file.contains('/')) else {
            return Vec::new();
        };
        let module: Vec<_> =
            file.trim_end_matches(".rs").trim_end_matches("/mod").split('/').collect();
        let Some([own, ..]) = module.strip_prefix(self.parent) else { return Vec::new() };
        let Some(own_layer) = self.layer_of(own) else {
            return vec!["is in no layer".into()];
        };

        // A module may re-export its former names, but must not use them.
        let code = code.replace("pub use crate::deprecated::", "");
        let lines = code.lines().filter(|line| !line.trim_start().starts_with("//"));
        let code = lines.collect::<Vec<_>>().join(" ");
        let mut violations = BTreeSet::new();
        for import in imported_paths(&code, &module) {
            let Some([name, ..]) = import.strip_prefix(self.parent) else { continue };
            let is_lower = self.layer_of(name).is_some_and(|layer| layer < own_layer);
            if !is_lower && name != own && !self.shared_items.split(' ').any(|it| it == *name) {
                violations.insert(format!("imports {name}"));
            }
        }
        violations.into_iter().collect()
    }
}

/// The paths in the code of `module` that start with `crate` or `super`, from the crate root.
fn imported_paths<'a>(mut code: &'a str, module: &[&'a str]) -> Vec<Vec<&'a str>> {
    let mut paths = Vec::new();
    while let Some(start) = ["crate::", "super::"].iter().filter_map(|it| code.find(it)).min() {
        code = parse_use_tree(&code[start..], module.to_vec(), &mut paths);
    }
    paths
}

/// Adds each path of the tree at the start of `code` to `paths`, and returns the rest of `code`.
fn parse_use_tree<'a>(
    code: &'a str,
    mut path: Vec<&'a str>,
    paths: &mut Vec<Vec<&'a str>>,
) -> &'a str {
    let mut code = code.trim_start();
    while code.starts_with(['{', ',']) {
        code = parse_use_tree(&code[1..], path.clone(), paths);
        code = &code[code.find([',', '}']).unwrap()..];
        if let Some(rest) = code.strip_prefix('}') {
            return rest;
        }
    }

    let end = code.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(code.len());
    let (name, rest) = code.split_at(end);
    match name {
        "" => return rest,
        "crate" => path.clear(),
        "super" => drop(path.pop()),
        name => path.push(name),
    }
    if let Some(rest) = rest.strip_prefix("::").filter(|rest| !rest.starts_with('<')) {
        return parse_use_tree(rest, path, paths);
    }
    paths.push(path);
    rest
}

#[test]
fn imports_respect_the_layering() {
    let tables = [
        (Layers::library(), "docs/code-tour.md"),
        (Layers::strong(), "src/strong/mod.rs"),
        (Layers::eventual(), "src/eventual/mod.rs"),
        (Layers::sim(), "jepsen/src/sim/mod.rs"),
    ];
    for (layers, file) in tables {
        assert_no_violations(&format!("see the order in {file}"), |source| {
            non_test_code(source).map_or(Vec::new(), |code| layers.violations(&source.path, code))
        });
    }
}

#[test]
fn layering_check_detects_violations() {
    let found = |path, code| Layers::library().violations(path, code);
    let nested = "use crate::{\n types::{ids, node},\n strong::{a, b as c},\n why,\n};";
    assert_eq!(found("src/eventual/mod.rs", nested), ["imports strong"]);
    assert_eq!(found("src/error/mod.rs", "crate::storage::is_full(e)"), ["imports storage"]);
    assert_eq!(found("src/why/mod.rs", "use super::client::Client;"), ["imports client"]);
    assert_eq!(found("src/why/view.rs", "use super::super::Node;"), ["imports Node"]);
    assert_eq!(found("src/why/view.rs", "use super::{super::Node};"), ["imports Node"]);
    assert_eq!(found("src/why/mod.rs", "use crate::deprecated::why;"), ["imports deprecated"]);
    assert!(found("src/why/mod.rs", "pub use crate::deprecated::why::*;").is_empty());
    assert_eq!(found("src/extra/mod.rs", ""), ["is in no layer"]);
    assert!(found("src/why/view.rs", "use super::rules;\n// crate::node").is_empty());

    let found = |path, code| Layers::strong().violations(path, code);
    let nested = "use crate::{status::{strong::Member}, strong::{raft::errors, rpc::dispatch}};";
    assert_eq!(found("src/strong/leader/tick.rs", nested), ["imports rpc"]);
    assert_eq!(found("src/strong/probe.rs", "use super::{Raft, health};"), ["imports health"]);
}

/// For each mode: its folder, its node type, and the files that do the node's wiring and dispatch.
const NODE_FILES: &[(&str, &str, &[&str])] = &[
    (
        "src/strong/",
        "Strong",
        &[
            "mod.rs",
            "startup.rs",
            "tasks.rs",
            "rpc/backend.rs",
            "rpc/batch_dispatch.rs",
            "rpc/dispatch.rs",
        ],
    ),
    ("src/eventual/", "Eventual", &["mod.rs", "rpc/dispatch.rs", "rpc/local.rs"]),
];

/// Whether `code` names the type `node`. Ignores comments and the `Mode` variant of that name.
fn names_node(code: &str, node: &str) -> bool {
    let code = code.replace(&format!("Mode::{node}"), "");
    code.lines()
        .filter(|line| !line.trim_start().starts_with("//"))
        .flat_map(|line| line.split(|c: char| !c.is_alphanumeric() && c != '_'))
        .any(|word| word == node)
}

/// A component that holds or receives the whole node hides its real dependencies, and can create a
/// reference cycle that keeps the data directory locked.
#[test]
fn components_do_not_depend_on_their_node() {
    assert!(names_node("node: Weak<super::Strong<R>>,", "Strong"));
    assert!(!names_node("// Strong\nStrongService::new(Mode::Strong)", "Strong"));
    for (folder, node, node_files) in NODE_FILES {
        assert_no_violations("pass a component its dependencies, not the whole node", |source| {
            let Some(file) = source.path.strip_prefix(folder) else { return Vec::new() };
            let code = without_tests(source).unwrap_or_default();
            if names_node(code, node) && !node_files.contains(&file) {
                vec![format!("names {node}")]
            } else {
                Vec::new()
            }
        });
    }
}

/// Whether `code` defines a function, type or trait called `name`.
fn defines(code: &str, name: &str) -> bool {
    let ends = |after: &str| !after.starts_with(|c: char| c.is_alphanumeric() || c == '_');
    let items = ["fn", "struct", "enum", "trait"].map(|kind| format!("{kind} {name}"));
    let lines = code.lines().filter(|line| !line.trim_start().starts_with("//"));
    !name.is_empty()
        && lines
            .flat_map(|line| items.iter().filter_map(|item| line.split_once(item.as_str())))
            .any(|(_, after)| ends(after))
}

/// Each link to an item in the code tour must point to the file that defines the item.
#[test]
fn code_tour_links_point_to_definitions() {
    let tour = fs::read_to_string(root().join("docs/code-tour.md")).unwrap();
    let links = tour.split("[`").skip(1).map(|link| link.split_once("`](../").unwrap());
    let links: Vec<_> = links.filter(|(name, _)| !name.ends_with('/')).collect();
    assert!(links.len() > 40, "only {links:?}");
    for (name, rest) in links {
        let path = rest.split_once(')').unwrap().0;
        let code = fs::read_to_string(root().join(path)).unwrap_or_default();
        let code = code.split("mod tests {").next().unwrap();
        let found = match name.split_once("::") {
            None => defines(code, name),
            Some((owner, item)) => code.split("\nimpl").skip(1).any(|block| {
                let (head, body) = block.split_once("{\n").unwrap();
                let is_owner = head.split(|c: char| !c.is_alphanumeric()).any(|word| word == owner);
                is_owner && defines(body.split("\n}").next().unwrap(), item)
            }),
        };
        assert!(found, "{path} does not define {name}");
    }
}

#[test]
fn every_path_in_the_manual_exists() {
    // The tutorial's paths are in the reader's own project.
    for (page, text) in manual().into_iter().filter(|(page, _)| !page.ends_with("tutorial.md")) {
        let quoted = text.split('`').skip(1).step_by(2);
        let prefixes = ["src/", "jepsen/", "tests/", "examples/", "benches/"];
        let paths = quoted.filter(|quoted| prefixes.iter().any(|top| quoted.starts_with(top)));
        for path in paths.filter(|path| !path.contains(['*', ' ', '<'])) {
            let found = [root(), page.parent().unwrap()].iter().any(|dir| dir.join(path).exists());
            assert!(found, "{}: there is no {path}", page.display());
        }
    }
}

#[test]
fn dependencies_are_confined_to_their_modules() {
    assert_no_violations("use each external API only in the modules that wrap it", |source| {
        let outside = |allowed: &[&str]| {
            source.path.starts_with("src/") && !allowed.iter().any(|a| source.path.starts_with(a))
        };
        CONFINED_DEPENDENCIES
            .iter()
            .filter(|(name, allowed)| outside(allowed) && uses_path(&source.text, name))
            .map(|(name, _)| format!("uses {name}"))
            .collect()
    });
}

/// Whether a path in `text` starts with `name`. Ignores comments, and qualified paths to our own
/// modules of the same name.
fn uses_path(text: &str, name: &str) -> bool {
    let code = text.lines().filter(|line| !line.trim_start().starts_with("//"));
    code.flat_map(|line| line.match_indices(name).map(move |(at, _)| &line[..at]))
        .any(|before| !before.ends_with(|c: char| c.is_alphanumeric() || c == '_' || c == ':'))
}

/// The files that may parse error text: messages from older builds, and the trailing error code.
const ERROR_PARSERS: [&str; 2] = ["src/error/legacy_messages.rs", "src/error/code/suffix.rs"];

/// The files that parse text other than errors, each with what it parses.
const TEXT_PARSERS: &[(&str, &str)] = &[
    ("src/config/shard_name.rs", "names of clusters"),
    ("src/storage/identity.rs", "names of log engines"),
    ("src/schema/probe.rs", "names of types"),
    ("src/schema/trace.rs", "names of types"),
    ("src/node/from_env.rs", "names of variables"),
    ("src/node/admin/http.rs", "headers"),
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
    ("src/storage/snapshot_gc.rs", "names of files"),
    ("src/storage/snapshots.rs", "names of files"),
    ("src/strong/context/cluster_view.rs", "addresses"),
    ("src/transport/tls/files.rs", "PEM"),
    ("src/schema/json/mod.rs", "JSON"),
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

/// The code of a file, without its inline tests. `None` for a file of unit tests.
fn non_test_code(Source { path, text }: &Source) -> Option<&str> {
    let is_test = ["/tests.rs", "/tests/", "/fuzz.rs"].iter().any(|part| path.contains(part));
    text.split("mod tests {").next().filter(|_| !is_test)
}

/// Like [`non_test_code`], but also `None` outside the library.
fn without_tests(source: &Source) -> Option<&str> {
    non_test_code(source).filter(|_| source.path.starts_with("src/"))
}

/// Like [`without_tests`], but also `None` for the files that may parse error text.
fn library_code(source: &Source) -> Option<&str> {
    without_tests(source).filter(|_| !ERROR_PARSERS.contains(&source.path.as_str()))
}

/// Rewording a message must not change behaviour. For example, a forced recovery that failed to
/// recognize a rejection could treat a live member as lost.
#[test]
fn library_never_branches_on_error_text() {
    assert_no_violations(
        "branch on the error code; only the parser for older builds may match on error text",
        |source| {
            let reads_text = TEXT_PARSERS.iter().any(|(file, _)| *file == source.path);
            error_text_matches(library_code(source).unwrap_or_default(), reads_text)
        },
    );
}

/// A rejection without a code would be classified by its text, which may contain user input.
#[test]
fn every_rejection_has_an_error_code() {
    assert_no_violations(
        "construct rejections with `Error::refused` or `Error::invalid`",
        |source| {
            let code = library_code(source)
                .filter(|_| source.path != "src/error/mod.rs")
                .unwrap_or_default();
            let constructions = code.lines().filter(|line| {
                line.replace("Error::Refused(_)", "")
                    .replace("HandshakeError::", "")
                    .contains("Error::Refused(")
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
        error_text_matches("voters.contains(&node) && reason.fact == ErrorCode::Full", false)
            .is_empty()
    );
}

/// The metric names that appear in `lines`.
fn metrics<'a>(lines: impl Iterator<Item = &'a str>) -> BTreeSet<String> {
    let name = |part: &str| {
        let end = part.find(|c: char| !c.is_ascii_lowercase() && c != '_').unwrap_or(part.len());
        format!("sixbells_{}", &part[..end])
    };
    lines.flat_map(|line| line.split("sixbells_").skip(1).map(name)).collect()
}

#[test]
fn every_metric_is_documented() {
    let table = fs::read_to_string(root().join("src/telemetry/metric.rs")).unwrap();
    let table = metrics(table.lines().filter(|line| line.ends_with("\";")));
    assert!(table.len() > 30, "only {table:?}");
    let manual = metrics(fs::read_to_string(root().join("docs/monitoring.md")).unwrap().lines());
    assert_eq!(table.difference(&manual).collect::<Vec<_>>(), Vec::<&String>::new());
}

/// The pages of the manual, each with its text.
fn manual() -> Vec<(PathBuf, String)> {
    let root = root();
    let docs = fs::read_dir(root.join("docs")).unwrap().map(|entry| entry.unwrap().path());
    let docs = docs.filter(|path| path.extension().is_some_and(|extension| extension == "md"));
    let others = [
        "README.md",
        "SECURITY.md",
        "CONTRIBUTING.md",
        "CHANGELOG.md",
        "UPGRADING.md",
        "jepsen/README.md",
        "jepsen/checker/README.md",
        "jepsen/programs/README.md",
        "benches/README.md",
        "examples/README.md",
        "tests/README.md",
        "cli/README.md",
    ];
    let pages = docs.chain(others.map(|page| root.join(page)));
    pages.map(|page| (page.clone(), fs::read_to_string(page).unwrap())).collect()
}

/// The anchors of a page: those generated from its headings, and explicit `<a id>` tags.
fn anchors(text: &str) -> BTreeSet<String> {
    let headings = text.lines().filter(|line| line.starts_with('#'));
    let anchor = |heading: &str| {
        let kept = |c: &char| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_');
        let heading = heading.trim_start_matches('#').trim().to_lowercase();
        heading.chars().filter(kept).collect::<String>().replace(' ', "-")
    };
    let explicit = text.split("<a id=\"").skip(1).filter_map(|rest| rest.split_once('"'));
    headings.map(anchor).chain(explicit.map(|(id, _)| id.to_owned())).collect()
}

/// The info string of each fenced code block, such as `rust,no_run`.
fn code_fences(text: &str) -> impl Iterator<Item = &str> {
    text.lines().filter_map(|line| line.trim().strip_prefix("```")).step_by(2)
}

#[test]
fn every_rust_block_in_the_manual_is_compiled() {
    let doctests = fs::read_to_string(root().join("tests/docs/lib.rs")).unwrap();
    let mut problems = BTreeSet::new();
    for (page, text) in manual() {
        let page = page.strip_prefix(root()).unwrap().to_str().unwrap();
        // The checker includes its README in its own doctests.
        let is_included = page == "jepsen/checker/README.md"
            || doctests.contains(&format!("include_str!(\"../../{page}\")"));
        for fence in code_fences(&text) {
            if fence.is_empty() {
                problems.insert(format!("{page}: a code block does not name its language"));
            } else if fence.contains("ignore") {
                problems.insert(format!("{page}: a code block is marked `ignore`"));
            } else if fence.starts_with("rust") && !is_included {
                problems.insert(format!("{page}: add this page to tests/docs/lib.rs"));
            }
        }
    }
    assert!(problems.is_empty(), "{problems:#?}");
}

#[test]
fn the_manual_is_compiled_against_the_state_machine_in_the_tutorial() {
    let machine = fs::read_to_string(root().join("tests/docs/tickets.rs")).unwrap();
    let tutorial = fs::read_to_string(root().join("docs/tutorial.md")).unwrap();
    assert!(tutorial.contains(&machine), "docs/tutorial.md differs from tests/docs/tickets.rs");
}

#[test]
fn manual_has_no_broken_links() {
    let mut broken = Vec::new();
    for (page, text) in manual() {
        let links = text.split("](").skip(1).filter_map(|rest| Some(rest.split_once(')')?.0));
        for link in links.filter(|link| !link.starts_with("http")) {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = match file {
                "" => page.clone(),
                file => page.parent().unwrap().join(file),
            };
            let found = match anchor {
                "" => target.exists(),
                anchor => {
                    fs::read_to_string(&target).is_ok_and(|text| anchors(&text).contains(anchor))
                }
            };
            if !found {
                broken.push(format!("{}: {link}", page.display()));
            }
        }
    }
    assert!(broken.is_empty(), "broken links:\n  {}", broken.join("\n  "));
}

/// The rustdoc links to the packaged manual, because its readers may have no checkout.
#[test]
fn rustdoc_links_to_the_manual_exist() {
    assert_no_violations("link to an existing page of the manual", |source| {
        let links = source.text.lines().filter(|line| line.trim_start().starts_with("//"));
        links
            .filter_map(|line| line.split_once("]: https://docs.rs/crate/sixbells/latest/source/"))
            .filter(|(_, page)| !root().join(page).exists())
            .map(|(_, page)| format!("there is no {page}"))
            .collect()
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

#[test]
fn readme_and_crate_docs_match_the_embed_example() {
    let example = fs::read_to_string(root().join("examples/embed.rs")).unwrap();
    let readme = fs::read_to_string(root().join("README.md")).unwrap();
    let program: Vec<&str> = example.lines().filter(|line| !line.starts_with("//!")).collect();
    let program = program.join("\n");
    assert!(readme.contains(program.trim()), "README.md differs from examples/embed.rs");
    // The package does not contain the example, so the documentation has a copy.
    let lib = fs::read_to_string(root().join("src/lib.rs")).unwrap();
    let docs = lib.lines().filter_map(|line| line.strip_prefix("//!"));
    let docs: Vec<&str> = docs.map(|line| line.strip_prefix(' ').unwrap_or(line)).collect();
    assert!(docs.join("\n").contains(program.trim()), "src/lib.rs differs from examples/embed.rs");
    let lines = program.lines().filter(|line| !line.is_empty()).count();
    assert!(lines <= 27, "the README's program has {lines} non-blank lines");
}
