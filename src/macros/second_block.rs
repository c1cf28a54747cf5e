//! Detects a second attributed block for the same type in the same module.
//!
//! Its generated items would collide with those of the first, in dozens of errors. A macro receives
//! only its own item, so this reads the source file. It only ever replaces those errors: when in
//! doubt, as with `cfg` or inside another macro, it reports nothing.

use proc_macro::Span;
use quote::ToTokens;
use syn::{Item, ItemImpl};

/// Stands for the attribute that is being expanded, because parsed text has no line numbers.
const MARKER: &str = "sixbells_current_block";

/// Whether the attribute that is being expanded is on a second block.
pub(crate) fn is_current() -> bool {
    marked_file().is_some_and(|file| marks_second_block(&file.items))
}

/// Parses the caller's file, unless the attribute is the first of its kind there.
fn marked_file() -> Option<syn::File> {
    let attribute = Span::call_site();
    let path = attribute.local_file()?;
    if path.extension()? != "rs" {
        return None;
    }

    let source = std::fs::read_to_string(path).ok()?;
    let mut lines: Vec<_> = source.lines().map(str::trim).collect();
    let index = attribute.line().checked_sub(1)?;
    let line = *lines.get(index)?;
    if line != attribute.source_text()? || !lines[..index].contains(&line) {
        return None;
    }

    let marker = format!("#[{MARKER}]");
    lines[index] = &marker;
    syn::parse_file(&lines.join("\n")).ok()
}

fn marks_second_block(items: &[Item]) -> bool {
    let mut states = Vec::new();
    items.iter().any(|item| match item {
        Item::Mod(module) => module.content.iter().any(|(_, items)| marks_second_block(items)),
        Item::Impl(block) => {
            let state = block.self_ty.to_token_stream().to_string();
            if has(block, MARKER) {
                return states.contains(&state);
            }
            if has(block, "state_machine") && !has(block, "cfg") && !has(block, "cfg_attr") {
                states.push(state);
            }
            false
        }
        _ => false,
    })
}

fn has(block: &ItemImpl, attribute: &str) -> bool {
    let mut names = block.attrs.iter().filter_map(|attribute| attribute.path().segments.last());
    names.any(|name| name.ident == attribute)
}
