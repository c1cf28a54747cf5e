//! Two versions of a state machine that can put a value with any serde attribute anywhere.
//!
//! All cases share these two types, because each state machine type takes seconds to compile.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize};
use sixbells::{StateMachine, Table};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub(crate) enum Selector {
    All { tenant: u8 },
    One { tenant: u8, id: u8 },
    User(u8),
    Group(u8),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "u8")]
pub(crate) struct Percent(u8);

impl TryFrom<u8> for Percent {
    type Error = &'static str;

    fn try_from(number: u8) -> Result<Self, Self::Error> {
        if number <= 100 { Ok(Self(number)) } else { Err("not a percentage") }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct Port(u16);

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct Plain {
    admin_port: Port,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    note: Option<u8>,
}

fn lowercase<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    String::deserialize(deserializer).map(|name| name.to_lowercase())
}

/// Identifies a value, so that `apply` can build one that no command could carry.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Case {
    pub(crate) name: String,
    pub(crate) is_eventual: bool,
}

/// Defines one version, given the serialized names of the three fields that the upgrade renames.
macro_rules! version {
    ($module:ident, $release:literal, $renamed:literal, $aliased:literal, $dropped:literal) => {
        pub(crate) mod $module {
            use super::*;

            #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
            pub(crate) struct Spec {
                #[serde(default, rename = $renamed)]
                weight: u8,
            }

            #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
            #[serde(tag = "op")]
            pub(crate) enum Tagged {
                Register(Spec),
                Move {
                    #[serde(default, rename = $aliased, alias = "zone")]
                    zone: u8,
                },
                Paint {
                    #[serde(default, rename = $dropped)]
                    color: u8,
                },
            }

            #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
            #[serde(tag = "op", content = "with")]
            pub(crate) enum Adjacent {
                Register(Spec),
            }

            #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
            #[serde(untagged)]
            pub(crate) enum Untagged {
                Register(Spec),
            }

            #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
            pub(crate) enum Value {
                Plain(Plain),
                Tag(Tagged),
                Alias(Tagged),
                MayLose(Tagged),
                Content(Adjacent),
                Untagged(Untagged),
                Overlap(Selector),
                SameShape(Selector),
                TryFrom(Percent),
                Flatten {
                    #[serde(flatten)]
                    spec: Spec,
                },
                Collision {
                    name: u8,
                    #[serde(flatten)]
                    labels: BTreeMap<String, u8>,
                },
                Skip {
                    #[serde(skip)]
                    owner: u8,
                },
                SkipSerializing {
                    #[serde(default, skip_serializing)]
                    owner: u8,
                },
                SkipDeserializing {
                    #[serde(skip_deserializing)]
                    owner: u8,
                },
                With {
                    #[serde(deserialize_with = "lowercase")]
                    owner: String,
                },
            }

            /// Gives each mode its own field paths, because a warning is logged once per path.
            #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
            pub(crate) enum Item {
                Strong(Value),
                Eventual(Value),
            }

            pub(crate) fn item(case: &Case) -> Item {
                let spec = Spec { weight: 5 };
                let value = match case.name.as_str() {
                    "Plain" => Value::Plain(Plain { admin_port: Port(5), note: None }),
                    "Tag" => Value::Tag(Tagged::Register(spec)),
                    "Alias" => Value::Alias(Tagged::Move { zone: 5 }),
                    "MayLose" => Value::MayLose(Tagged::Paint { color: 0 }),
                    "Content" => Value::Content(Adjacent::Register(spec)),
                    "Untagged" => Value::Untagged(Untagged::Register(spec)),
                    "Overlap" => Value::Overlap(Selector::One { tenant: 1, id: 5 }),
                    "SameShape" => Value::SameShape(Selector::Group(5)),
                    "TryFrom" => Value::TryFrom(Percent(200)),
                    "Flatten" => Value::Flatten { spec },
                    "Collision" => {
                        Value::Collision { name: 1, labels: [("name".into(), 5)].into() }
                    }
                    "Skip" => Value::Skip { owner: 5 },
                    "SkipSerializing" => Value::SkipSerializing { owner: 5 },
                    "SkipDeserializing" => Value::SkipDeserializing { owner: 5 },
                    "With" => Value::With { owner: "Ada".into() },
                    name => panic!("there is no case called {name}"),
                };
                if case.is_eventual { Item::Eventual(value) } else { Item::Strong(value) }
            }

            #[derive(Clone, Debug, Serialize, Deserialize)]
            pub(crate) enum Command {
                Send(Item),
                Respond(Case),
                Store(Case),
                Insert(Case),
                Clear,
                Ping,
            }

            #[derive(Clone, Default, Serialize, Deserialize)]
            pub(crate) struct Registry {
                received: String,
                stored: Option<Item>,
                /// Without a table, the state is saved as an ordinary snapshot.
                rows: Option<Table<u16, Item>>,
            }

            impl StateMachine for Registry {
                const RELEASE: u32 = $release;
                const MAY_LOSE: &[&str] = &["Tagged::Paint.color"];

                type Command = Command;
                type Response = Option<Item>;
                type Query = ();
                /// The `Debug` output of the item, wherever it is.
                type Answer = String;

                fn apply(&mut self, command: Command) -> Option<Item> {
                    match command {
                        Command::Send(item) => self.received = format!("{item:?}"),
                        Command::Respond(case) => return Some(item(&case)),
                        Command::Store(case) => self.stored = Some(item(&case)),
                        Command::Insert(case) => {
                            self.rows.get_or_insert_default().insert(ROW_KEY, item(&case));
                        }
                        Command::Clear => {
                            self.stored = None;
                            self.rows.as_mut()?.remove(&ROW_KEY);
                        }
                        Command::Ping => {}
                    }
                    None
                }

                fn query(&self, (): ()) -> String {
                    let item = self.stored.clone().or_else(|| self.rows.as_ref()?.get(&ROW_KEY));
                    item.map_or_else(|| self.received.clone(), |item| format!("{item:?}"))
                }
            }
        }
    };
}

pub(crate) const ROW_KEY: u16 = 54_321;

version!(old, 0, "weight", "zone", "color");
version!(new, 1, "priority", "region", "shade");
