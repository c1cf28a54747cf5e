//! Generates a quick run for each state machine in the manual.
//!
//! The pages are those that `lib.rs` includes. A lint in `tests/it/tidy` checks that it includes
//! every page with a Rust block. Each block with a state machine becomes a module, which is named
//! after its page and line.

use std::{collections::BTreeSet, env, error::Error, fmt::Write, fs, path::Path};

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=lib.rs");
    let lib = fs::read_to_string("lib.rs")?;

    let mut tests = String::new();
    for rest in lib.split("include_str!(\"").skip(1) {
        let (page, _) = rest.split_once('"').ok_or("a path in lib.rs has no closing quote")?;
        println!("cargo::rerun-if-changed={page}");
        let name = page.trim_start_matches(['.', '/']).replace(['/', '.', '-'], "_").to_lowercase();

        for (line, code) in rust_blocks(&fs::read_to_string(page)?) {
            let machines = state_machines(&code)
                .ok_or_else(|| format!("{page}:{line}: `state_machine` has no `impl` after it"))?;
            if machines.is_empty() {
                continue;
            }

            writeln!(tests, "mod {name}_{line} {{\n{code}")?;
            for machine in machines {
                let test = format!("sixbells_jepsen::sim::Test::<{machine}>::random()");
                let run = format!("{test}.quick_calls(10_000).quick_run(0);");
                writeln!(tests, "#[test] fn {}_passes() {{ {run} }}", machine.to_lowercase())?;
            }
            writeln!(tests, "}}")?;
        }
    }

    assert!(tests.matches("quick_run").count() > 10, "too few state machines found:\n{tests}");
    Ok(fs::write(Path::new(&env::var("OUT_DIR")?).join("quick_runs.rs"), tests)?)
}

/// Returns the line number and the code of each Rust block.
fn rust_blocks(page: &str) -> Vec<(usize, String)> {
    let mut blocks = Vec::new();
    let mut lines = (1..).zip(page.lines());
    while let Some((number, _)) = lines.find(|(_, line)| line.trim().starts_with("```rust")) {
        let code = lines.by_ref().take_while(|(_, line)| line.trim() != "```");
        blocks.push((number, code.map(|(_, line)| format!("{line}\n")).collect()));
    }
    blocks
}

/// Returns the types that have the attribute or implement the trait. Returns `None` if `code`
/// mentions the attribute without a later `impl`.
fn state_machines(code: &str) -> Option<BTreeSet<&str>> {
    let mut names = BTreeSet::from_iter(code.split("StateMachine for").skip(1).map(first_word));
    for (start, _) in code.match_indices("state_machine") {
        let (_, rest) = code[start..].split_once("impl")?;
        names.insert(first_word(rest));
    }
    Some(names)
}

fn first_word(text: &str) -> &str {
    text.split_whitespace().next().unwrap_or_default()
}
