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
}
