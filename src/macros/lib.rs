//! The `state_machine` attribute. Use it through `sixbells`, which re-exports and documents it.
//!
//! `parse` reads the `impl` block, and `expand` writes the code that goes with it. `guard` does both
//! for `#[waits_for]`.

mod expand;
mod guard;
mod parse;
mod second_block;

use proc_macro::TokenStream;
use quote::quote;
use syn::{ItemImpl, Path, parse_macro_input, parse_quote};

#[expect(missing_docs, reason = "rustdoc would append these docs to those in `sixbells`")]
#[proc_macro_attribute]
pub fn state_machine(options: TokenStream, item: TokenStream) -> TokenStream {
    let mut library: Path = parse_quote!(::sixbells);
    let parser = syn::meta::parser(|option| {
        if !option.path.is_ident("crate") {
            return Err(option.error("the only option is `crate = path::to::sixbells`"));
        }
        library = option.value()?.parse()?;
        Ok(())
    });
    parse_macro_input!(options with parser);
    let mut block = parse_macro_input!(item as ItemImpl);

    // Keep the block even after an error, or every use of its methods would fail too.
    let generated = match parse::machine(&mut block) {
        Ok(machine) if second_block::is_current() => expand::second_block(&machine, &library),
        Ok(machine) => expand::machine(&machine, &library),
        Err(error) => error.into_compile_error(),
    };
    quote! {
        // `pub` exports a method to the handle, even if the state type is private.
        #[allow(unreachable_pub)]
        #block
        #generated
    }
    .into()
}
