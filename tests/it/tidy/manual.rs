//! Lints that keep the manual in step with the code.

use std::{collections::BTreeSet, fs, path::PathBuf};

use super::{assert_no_violations, root, without_tests};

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
    let manual = metrics(fs::read_to_string(root().join("docs/reference.md")).unwrap().lines());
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
        "jepsen/README.md",
        "jepsen/checker/README.md",
        "jepsen/lab/README.md",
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

/// `Cause::Other` is for the warnings of other builds, and its section explains nothing.
#[test]
fn every_finding_has_its_own_cause() {
    assert_no_violations("add a `Cause`, and its section in docs/runbook.md", |source| {
        let code = without_tests(source).filter(|_| source.path.starts_with("src/why/"));
        let lines = code.unwrap_or_default().lines();
        lines
            .filter(|line| line.contains("Cause::Other") || line.contains("Self::Other"))
            .map(str::to_owned)
            .collect()
    });
}

#[test]
fn messages_link_to_existing_sections_of_the_runbook() {
    let sections = anchors(&fs::read_to_string(root().join("docs/runbook.md")).unwrap());
    assert_no_violations("link to an existing section of the runbook", |source| {
        let links = without_tests(source).unwrap_or_default().split("runbook.md#").skip(1);
        links
            .filter_map(|rest| rest.split(|c: char| !c.is_ascii_lowercase() && c != '-').next())
            // An empty anchor is a placeholder in a format string.
            .filter(|anchor| !anchor.is_empty() && !sections.contains(*anchor))
            .map(|anchor| format!("there is no section {anchor}"))
            .collect()
    });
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
