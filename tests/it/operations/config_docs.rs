//! Checks that `docs/configuration.md` lists exactly the fields of `Config` and `ClientConfig`.

use std::{collections::BTreeSet, fmt::Debug};

use sixbells::{ClientConfig, Config};

const PAGE: &str = include_str!("../../../docs/configuration.md");

/// Returns a struct's top-level field names, taken from its derived `Debug` output.
fn fields(config: &dyn Debug) -> BTreeSet<String> {
    format!("{config:#?}")
        .lines()
        .filter_map(|line| line.strip_prefix("    ")?.split_once(": "))
        .filter(|(name, _)| !name.starts_with(' '))
        .map(|(name, _)| name.to_owned())
        .collect()
}

/// Returns the settings that have a table row in the section with this heading.
fn documented(heading: &str) -> BTreeSet<String> {
    let section = PAGE.split("\n## ").find(|section| section.starts_with(heading)).unwrap();
    section
        .lines()
        .filter_map(|line| line.strip_prefix("| `")?.split_once('`'))
        .map(|(name, _)| name.to_owned())
        .collect()
}

#[test]
fn every_node_setting_is_documented() {
    assert_eq!(documented("Node settings"), fields(&Config::default()));
}

#[test]
fn every_client_setting_is_documented() {
    assert_eq!(documented("Client settings"), fields(&ClientConfig::default()));
}
