//! Lints for which module may depend on which.

use std::{collections::BTreeSet, fs};

use super::{assert_no_violations, non_test_code, root, without_tests};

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
        let shared =
            "Host Link Links LoggedEntry Observation OpOutcome Replica SimNetwork SimRuntime";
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
