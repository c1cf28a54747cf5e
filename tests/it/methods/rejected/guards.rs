//! Misuses of `#[waits_for]`. See `compile_errors.rs`.

use bells::__serde::{Deserialize, Serialize};

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(crate = "bells::__serde")]
pub struct Locks;

#[bells::state_machine(crate = bells)]
impl Locks {
    #[waits_for] //~ write `#[waits_for(query)]`
    pub fn bare(&mut self) {}
    #[waits_for(is_free(lock))] //~ with only the name of a query
    pub fn called(&mut self, _lock: &str) {}
    #[waits_for(count, queue = 1)] //~ `#[waits_for(query, line = key)]`
    pub fn misnamed(&mut self) {}
    #[waits_for(count)]
    #[waits_for(count)] //~ only one query
    pub fn twice(&mut self) {}
    #[waits_for(count)] //~ only a command can wait
    pub fn query(&self) {}
    #[waits_for(count)] //~ only a command can wait
    fn _helper(&mut self) {}
    #[waits_for(missing)] //~ `missing` is not a query of this block
    pub fn unknown(&mut self) {}
    #[waits_for(unknown)] //~ `unknown` is not a query of this block
    pub fn command(&mut self) {}
    #[waits_for(is_free)] //~ `renamed` has no parameter of that name
    pub fn renamed(&mut self, _name: &str) {}
    #[waits_for(is_free)] //~ takes `String`, but the command has `u64`
    pub fn retyped(&mut self, _lock: u64) {}
    #[waits_for(holder)] //~ must return a `bool` or an integer
    pub fn optional(&mut self) {}

    #[waits_for(is_free)]
    pub fn valid(&mut self, _command: u8, _lock: String) {}

    pub fn count(&self) -> usize { 0 }
    pub fn is_free(&self, _lock: &str) -> bool { true }
    pub fn holder(&self) -> Option<u64> { None }
}
