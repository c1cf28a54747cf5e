//! Mistakes that fail to compile. See `compile_errors.rs`.

use bells::__serde::{Deserialize, Serialize};
use bells::At;

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(crate = "bells::__serde")]
pub struct Shop;

#[bells::state_machine(crate = bells)]
impl Shop {
    const ENCODING: u8 = 0; //~ implement `StateMachine` by hand

    #[serde(alias = "Get")]
    pub async fn fetch(&mut self, #[serde(default)] _url: String) {} //~ cannot be `async`
    pub fn generic<T>(&mut self, _value: T) {} //~ cannot be generic
    pub fn opaque(&mut self, _name: impl Into<String>) {} //~ name a concrete type
    pub fn borrowed(&self) -> Option<&str> { None } //~ use an owned type
    pub fn cow(&self) -> std::borrow::Cow<'_, str> { "".into() } //~ use an owned type
    pub fn output(&mut self, _count: &mut u8) {} //~ use an owned type
    pub fn consume(self) {} //~ take `&mut self` for a command
    pub fn now(&self, _at: &At) {} //~ a query has no `At`
    pub fn owned_context(&mut self, _at: At) {} //~ take the context as `&At`
    pub fn pattern(&mut self, (_a, _b): (u8, u8)) {} //~ a plain name
    pub fn unit(&mut self) -> Option<()> { None } //~ Return `bool`
    pub fn any(&mut self) -> anyhow::Result<u8> { Ok(0) } //~ an `anyhow` error cannot be sent
    pub fn own(&mut self) -> anyhow::Result<u8, String> { Ok(0) }
    pub fn tick(&mut self, _at: &At) {} //~ Remove `pub`
    fn due(&self) -> u64 { 0 } //~ mismatched types

    pub fn valid(&self) {}
}

#[bells::state_machine(crate = bells)]
impl Shop { //~ already has a `state_machine` block
    pub fn second(&mut self) {}
}

mod anyhow {
    pub struct Error;
    pub type Result<T, E = Error> = std::result::Result<T, E>;
}

/// Using a state machine that has mistakes causes no further errors.
pub async fn caller(node: bells::Node<Shop>) {
    let shop = ShopHandle::from(node.handle());
    shop.second().await.unwrap();
    shop.valid().await.unwrap();
    shop.fetch(String::new()).await.unwrap();
    shop.borrowed().local().await.unwrap();
    shop.generic(1).once("key").await.unwrap();
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(crate = "bells::__serde")]
pub struct Derives;

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(crate = "bells::__serde")]
pub struct NoEq;

#[derive(Clone, Serialize, Deserialize)]
#[serde(crate = "bells::__serde")]
pub struct NoDebug;

#[derive(Debug, Serialize, Deserialize)]
#[serde(crate = "bells::__serde")]
pub struct NoClone;

#[derive(Clone, Debug, Deserialize)]
#[serde(crate = "bells::__serde")]
pub struct NoSerialize;

#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(crate = "bells::__serde")]
pub struct NoDeserialize;

#[bells::state_machine(crate = bells)]
impl Derives {
    pub fn no_eq(&self) -> NoEq { NoEq } //~ `==` cannot be applied
    pub fn no_debug(&mut self, _value: NoDebug) {} //~ Debug
    pub fn no_clone(&mut self, _value: NoClone) {} //~ Clone
    pub fn no_serialize(&mut self, _value: NoSerialize) {} //~ Serialize
    pub fn no_deserialize(&self) -> NoDeserialize { NoDeserialize } //~ Deserialize
}

// serde's derive reports a named field three times, as it does in a hand-written enum.
#[bells::state_machine(crate = bells)] //~ Deserialize
impl Parameters {
    pub fn no_deserialize(&mut self, _value: NoDeserialize) {} //~ Deserialize //~ Deserialize
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(crate = "bells::__serde")]
pub struct Parameters;

#[derive(Clone, Serialize, Deserialize)]
#[serde(crate = "bells::__serde")]
pub struct NoDefault;

#[bells::state_machine(crate = bells)]
impl NoDefault { //~ Default
    pub fn get(&self) {}
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(crate = "bells::__serde")]
pub struct NoDue;

#[bells::state_machine(crate = bells)]
impl NoDue {
    fn tick(&mut self, _at: &At) {} //~ never runs without `due`
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(crate = "bells::__serde")]
pub struct NoTick;

#[bells::state_machine(crate = bells)]
impl NoTick {
    fn due(&self) -> Option<bells::Time> { None } //~ a timer that nothing handles
}

pub struct Generic<T>(T);

#[bells::state_machine(crate = bells)]
impl<T> Generic<T> {} //~ without a trait or generics
