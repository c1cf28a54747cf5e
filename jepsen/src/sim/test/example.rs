//! Tells whether a test binary is a Cargo example. Reproducing a failure then needs `--example`,
//! because `cargo test` would otherwise run no test, and pass.

use std::{fs, path::Path};

/// Returns the example's name if Cargo has built `program` from an example.
pub(super) fn example_name(program: &Path) -> Option<String> {
    // Cargo does not tell a test what kind of target it is, but names its fingerprint after that.
    let fingerprints = fs::read_dir(program.parent()?.with_file_name("fingerprint")).ok()?;
    fingerprints.flatten().find_map(|file| {
        let name = file.file_name().into_string().ok()?;
        Some(name.strip_circumfix("test-example-", ".json")?.to_owned())
    })
}

#[cfg(test)]
mod tests {
    use std::{env, process::Command};

    use super::*;

    /// This runs Cargo, because a new release may change the layout of its build directory.
    #[test]
    fn example_is_recognized_where_cargo_builds_it() {
        let package = tempfile::tempdir().unwrap();
        let manifest = "[package]\nname = \"shop\"\nedition = \"2024\"\n[workspace]\n";
        fs::write(package.path().join("Cargo.toml"), manifest).unwrap();
        fs::create_dir(package.path().join("examples")).unwrap();
        fs::write(package.path().join("examples/gift-cards.rs"), "fn main() {}").unwrap();

        let output = Command::new(env!("CARGO"))
            .args(["test", "--no-run", "--example=gift-cards", "--target-dir=target"])
            .arg("--message-format=json")
            .current_dir(package.path())
            .output()
            .unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let program = serde_json::Deserializer::from_slice(&output.stdout)
            .into_iter::<serde_json::Value>()
            .find_map(|message| Some(message.unwrap()["executable"].as_str()?.to_owned()))
            .unwrap();

        assert_eq!(example_name(program.as_ref()).as_deref(), Some("gift-cards"));
        assert_eq!(example_name(&env::current_exe().unwrap()), None);
    }
}
