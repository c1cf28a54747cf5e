//! Names a state machine's *methods*: the variants of its command and query types, in snake case.
//! A type that is not an enum counts as one method, `apply` or `query`.

use serde::{
    Deserializer, Serialize,
    de::{DeserializeOwned, Error as _, Visitor, value::Error},
};
use sixbells::StateMachine;

use super::{guard::catch, values::Name};
use crate::generator::Op;

/// Returns the name of the method that `op` calls.
pub(crate) fn method_of<S: StateMachine>(op: &Op<S>) -> String {
    snake_case(match op {
        Op::Write(command) => variant_of(command).unwrap_or("apply"),
        Op::Read(query) => variant_of(query).unwrap_or("query"),
    })
}

pub(super) fn variant_of<T: Serialize + DeserializeOwned>(request: &T) -> Option<Name> {
    let variants = variants::<T>()?;

    // The name is written first, so it does not matter if JSON cannot express the rest.
    let mut json = Vec::new();
    drop(serde_json::to_writer(&mut json, request));
    let name = json.split(|byte| *byte == b'"').nth(1)?;
    variants.iter().copied().find(|variant| variant.as_bytes() == name)
}

/// Returns the stored names of an enum's variants and their aliases, or `None` for another type.
pub(super) fn variants<T: DeserializeOwned>() -> Option<&'static [Name]> {
    let mut probe = Probe(None);
    drop(catch(|| T::deserialize(&mut probe)));
    probe.0
}

/// Converts `HoldSeat` to `hold_seat`.
pub(super) fn snake_case(name: &str) -> String {
    let mut converted = String::new();
    for letter in name.chars() {
        if letter.is_ascii_uppercase() && !converted.is_empty() && name != name.to_uppercase() {
            converted.push('_');
        }
        converted.push(letter.to_ascii_lowercase());
    }
    converted
}

struct Probe(Option<&'static [Name]>);

impl<'de> Deserializer<'de> for &mut Probe {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        Err(Error::custom("a probe has no value"))
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: Name,
        variants: &'static [Name],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.0 = Some(variants);
        self.deserialize_any(visitor)
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit
        unit_struct newtype_struct seq tuple tuple_struct map struct identifier ignored_any
    }
}
