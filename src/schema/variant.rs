//! Names the enum variant of an encoded value, for messages that must not reveal its data.

use super::{Schema, Type};
use crate::encoding::payload::{self, Encoding};

impl Schema {
    /// Returns the variant's name, or `None` unless the root type is an externally tagged enum.
    ///
    /// Only a name that the schema declares is returned. A string or a map key is encoded like a
    /// variant, so a name taken straight from `value` could reveal application data.
    pub(crate) fn variant_of(&self, value: &[u8]) -> Option<&str> {
        let (Type::Variants(variants), type_name) = self.resolve(&self.root, "") else {
            return None;
        };
        let name = match payload::encoding_of(value) {
            Encoding::MessagePack => variants.get_key_value(payload::variant_name(value))?.0,
            Encoding::Bincode => {
                // bincode starts an enum with the variant's declaration index.
                let index = u64::from(u32::from_le_bytes(*value.first_chunk()?));
                let indexes = &self.name_indexes.get(type_name)?.indexes;
                indexes.iter().find(|(_, declared)| **declared == index)?.0
            }
        };
        Some(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_a_variant_but_never_a_string() {
        type Command = Result<u8, String>;
        for encoding in [Encoding::MessagePack, Encoding::Bincode] {
            let command = payload::write(&Command::Err("secret".into()), encoding).unwrap();
            assert_eq!(Schema::of::<Command>().variant_of(&command), Some("Err"));
            let string = payload::write(&"secret".to_owned(), encoding).unwrap();
            assert_eq!(Schema::of::<String>().variant_of(&string), None);
        }
    }
}
