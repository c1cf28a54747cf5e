//! Mistakes that only cause warnings. See `compile_errors.rs`.
#![warn(missing_docs, unreachable_pub, missing_debug_implementations)]

use bells::__serde::{Deserialize, Serialize};

/// The state.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(crate = "bells::__serde")]
pub struct Shop;

#[bells::state_machine(crate = bells)]
impl Shop {
    const RELEAS: u32 = 1; //~ never used

    /// Sells an item.
    pub fn sell(&mut self) {}

    /// A query.
    pub fn count(&self) {}

    /// A command that callers should stop using.
    #[deprecated]
    pub fn barter(&mut self) {}
}

/// Forgets to await its calls.
pub fn caller(shop: &ShopHandle) {
    shop.sell(); //~ unused `sixbells::call::Write`
    shop.sell().once("key"); //~ unused implementer of `Future`
    shop.count(); //~ unused `sixbells::call::Read`
    drop(shop.barter()); //~ deprecated
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(crate = "bells::__serde")]
struct Private;

#[bells::state_machine(crate = bells)]
impl Private {
    pub fn undocumented(&mut self, _other: Self) {}
    pub fn keywords(&mut self, r#gen: u8, r#type: u8) -> u8 { r#gen ^ r#type }
    pub fn unused_keyword(&mut self, _gen: u8) {}
    pub fn unit(&mut self) -> Result<Option<()>, u8> { Ok(None) } //~ with `bool` or an enum
    pub fn nested(&self) -> Option<Option<u8>> { None } //~ with `bool` or an enum
    #[allow(deprecated)]
    pub fn allowed(&self) -> Option<Option<u8>> { None }
}

/// Neither a namesake in another module nor a disabled block counts as a first block.
mod old {
    use super::*;

    #[derive(Clone, Default, Serialize, Deserialize)]
    #[serde(crate = "bells::__serde")]
    struct Private;

    #[cfg(any())]
    #[bells::state_machine(crate = bells)]
    impl Private {}

    #[bells::state_machine(crate = bells)]
    impl Private {
        pub fn get(&self) {}
    }
}
