//! Rules for the source that a test can check.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

/// Each of these outside crates is named in one place.
const NAMED_ONCE: [(&str, &[&str]); 6] = [
    ("bincode::", &["src/codec.rs"]),
    ("rmp_serde::", &["src/payload/msgpack.rs"]),
    // The first two are the crate's; the third names our module of the same name.
    ("sled::", &["src/storage/sled.rs", "src/storage/sled_test.rs", "src/storage/mod.rs"]),
    ("openraft::", &["src/strong/", "src/runtime.rs"]),
    ("tokio::net", &["src/transport/tcp/", "src/admin/"]),
    // Tests of tables flip bits in their file.
    ("std::fs", &["src/storage/", "src/table/tests.rs"]),
];

struct Source {
    path: String,
    text: String,
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn sources() -> Vec<Source> {
    let mut left: Vec<PathBuf> = ["src", "examples", "tests", "benches", "jepsen"]
        .iter()
        .map(|dir| root().join(dir))
        .collect();
    let mut found = Vec::new();
    while let Some(path) = left.pop() {
        if path.ends_with("target") {
            // What an excluded package built is not ours.
        } else if path.is_dir() {
            left.extend(fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = fs::read_to_string(&path).unwrap();
            let path = path.strip_prefix(root()).unwrap().to_str().unwrap().to_owned();
            found.push(Source { path, text });
        }
    }
    assert!(found.len() > 40, "only {} source files found", found.len());
    found
}

/// Every place that breaks the rule, or nothing.
fn none_breaks(rule: &str, broken: impl Fn(&Source) -> Vec<String>) {
    let places: Vec<String> = sources()
        .iter()
        .flat_map(|source| {
            broken(source).into_iter().map(|what| format!("{}: {what}", source.path))
        })
        .collect();
    assert!(places.is_empty(), "{rule}\n  {}", places.join("\n  "));
}

#[test]
fn a_module_says_what_it_is() {
    none_breaks("files open with a `//!` header", |source| {
        if source.text.starts_with("//!") { Vec::new() } else { vec!["no header".into()] }
    });
}

#[test]
fn files_are_nouns() {
    none_breaks("no catch-all modules", |source| {
        let stem = Path::new(&source.path).file_stem().unwrap().to_str().unwrap();
        let catch_all = ["utils", "util", "common", "misc", "manager", "helpers", "helper"];
        if catch_all.contains(&stem) { vec!["says nothing".into()] } else { Vec::new() }
    });
}

#[test]
fn an_outside_crate_is_named_in_one_place() {
    none_breaks("outside crates are named in one place each", |source| {
        let outside = |allowed: &[&str]| {
            source.path.starts_with("src/") && !allowed.iter().any(|a| source.path.starts_with(a))
        };
        NAMED_ONCE
            .iter()
            .filter(|(name, allowed)| outside(allowed) && names(&source.text, name))
            .map(|(name, _)| format!("names {name}"))
            .collect()
    });
}

/// Whether code names the crate; prose may, and so may a module of ours with the same name.
fn names(text: &str, name: &str) -> bool {
    let code = text.lines().filter(|line| !line.trim_start().starts_with("//"));
    code.flat_map(|line| line.match_indices(name).map(move |(at, _)| &line[..at]))
        .any(|before| !before.ends_with(|c: char| c.is_alphanumeric() || c == '_' || c == ':'))
}

/// The names of metrics in these lines.
fn metrics<'a>(lines: impl Iterator<Item = &'a str>) -> BTreeSet<String> {
    let name = |part: &str| {
        let end = part.find(|c: char| !c.is_ascii_lowercase() && c != '_').unwrap_or(part.len());
        format!("sixbells_{}", &part[..end])
    };
    lines.flat_map(|line| line.split("sixbells_").skip(1).map(name)).collect()
}

#[test]
fn the_manual_names_every_metric() {
    let table = fs::read_to_string(root().join("src/metric.rs")).unwrap();
    let table = metrics(table.lines().filter(|line| line.ends_with("\";")));
    assert!(table.len() > 30, "only {table:?}");
    let manual = metrics(fs::read_to_string(root().join("docs/reference.md")).unwrap().lines());
    assert_eq!(table.difference(&manual).collect::<Vec<_>>(), Vec::<&String>::new());
}

/// The pages of the manual, each with its text.
fn manual() -> Vec<(PathBuf, String)> {
    let root = root();
    let docs = fs::read_dir(root.join("docs")).unwrap().map(|entry| entry.unwrap().path());
    let others =
        ["README.md", "SECURITY.md", "CONTRIBUTING.md", "CHANGELOG.md", "jepsen/checker/README.md"];
    let pages = docs.chain(others.map(|page| root.join(page)));
    pages.map(|page| (page.clone(), fs::read_to_string(page).unwrap())).collect()
}

/// The anchors of a page: its headings, as a browser finds them.
fn anchors(text: &str) -> BTreeSet<String> {
    let headings = text.lines().filter(|line| line.starts_with('#'));
    let anchor = |heading: &str| {
        let kept = |c: &char| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_');
        let heading = heading.trim_start_matches('#').trim().to_lowercase();
        heading.chars().filter(kept).collect::<String>().replace(' ', "-")
    };
    headings.map(anchor).collect()
}

#[test]
fn every_link_in_the_manual_leads_somewhere() {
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
    assert!(broken.is_empty(), "links that lead nowhere:\n  {}", broken.join("\n  "));
}

#[test]
fn nothing_is_left_undone_or_switched_off() {
    // Spelled in two parts, so that this file does not break its own rule.
    let banned = [
        ["#[ig", "nore"],
        ["todo", "!("],
        ["unimple", "mented!("],
        ["TO", "DO"],
        ["FIX", "ME"],
        ["#[al", "low("],
        ["#![al", "low("],
        ["un", "safe {"],
    ];
    none_breaks("no stubs, ignored tests or silenced lints", |source| {
        let found = banned.iter().map(|parts| parts.concat());
        found.filter(|word| source.text.contains(word)).map(|word| format!("says {word}")).collect()
    });
}

#[test]
fn the_first_program_in_the_readme_and_the_documentation_is_the_example() {
    let example = fs::read_to_string(root().join("examples/embed.rs")).unwrap();
    let readme = fs::read_to_string(root().join("README.md")).unwrap();
    let program: Vec<&str> = example.lines().filter(|line| !line.starts_with("//!")).collect();
    let program = program.join("\n");
    assert!(readme.contains(program.trim()), "README.md does not show examples/embed.rs as it is");
    // The package does not contain the example, so the documentation has a copy.
    let lib = fs::read_to_string(root().join("src/lib.rs")).unwrap();
    let docs = lib.lines().filter_map(|line| line.strip_prefix("//!"));
    let docs: Vec<&str> = docs.map(|line| line.strip_prefix(' ').unwrap_or(line)).collect();
    assert!(docs.join("\n").contains(program.trim()), "src/lib.rs does not show it as it is");
    assert!(example.lines().count() <= 60, "the smallest program has grown");
}
