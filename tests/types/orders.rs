//! A state machine with the shapes that are hardest to describe.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
    num::NonZeroU32,
    time::{Duration, SystemTime},
};

use chrono::{DateTime, NaiveDate, Utc};
use rust_decimal::Decimal;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use uuid::Uuid;

macro_rules! types {
    ($($item:item)*) => {$(#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)] $item)*};
}

types! {
    pub struct Line {
        price: Decimal,
        details: Value,
        #[serde(alias = "qty")]
        count: NonZeroU32,
        #[serde(default)]
        discount: u8,
        note: Option<String>,
    }

    /// No sample string is a valid SKU.
    #[serde(try_from = "String")]
    pub struct Sku(String);

    pub struct Product {
        sku: Sku,
        name: String,
        #[serde(default)]
        stock: u64,
        parts: Vec<Product>,
    }

    pub enum Status {
        Open,
        Paid,
        Failed(String),
        Moved(i32, i64),
        Shipped { parcel: Uuid, on: NaiveDate, weight: f32 },
    }

    #[serde(tag = "type")]
    pub enum Payment {
        Cash,
        Card { fee: f64 },
    }

    #[serde(tag = "type", content = "value")]
    pub enum Discount {
        None,
        Cents(u128),
    }

    #[serde(untagged)]
    pub enum Weight {
        Kilos(f64),
        Text(String),
    }

    pub struct Order {
        payment: Payment,
        discount: Discount,
        weight: Weight,
        lines: Vec<Line>,
        status: Status,
        placed: DateTime<Utc>,
        callback: url::Url,
        from: IpAddr,
        via: Option<Ipv4Addr>,
        tags: BTreeSet<char>,
        boxes: BTreeMap<u16, (bool, i128)>,
        grace: Duration,
        seen: SystemTime,
    }

    pub struct Point {
        lat: f64,
        lon: f64,
    }

    pub enum Refused {
        Exists,
        TooMany { limit: usize },
    }
}

impl TryFrom<String> for Sku {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        if text.starts_with("SKU-") { Ok(Self(text)) } else { Err("a SKU starts with SKU-") }
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Orders {
    orders: BTreeMap<Uuid, Order>,
    products: Vec<Product>,
}

#[sixbells::state_machine]
impl Orders {
    /// Places an order.
    ///
    /// Each ID can be used once.
    pub fn place(&mut self, id: Uuid, order: Order) -> Result<u64, Refused> {
        if order.lines.len() > 2 {
            return Err(Refused::TooMany { limit: 2 });
        }
        if self.orders.contains_key(&id) {
            return Err(Refused::Exists);
        }
        self.orders.insert(id, order);
        Ok(u64::MAX - self.orders.len() as u64)
    }

    #[waits_for(has_order)]
    pub fn take(&mut self) -> Option<(Uuid, Order)> {
        self.orders.pop_first()
    }

    pub fn stock(&mut self, product: Product) {
        self.products.push(product);
    }

    pub fn has_order(&self) -> bool {
        !self.orders.is_empty()
    }

    pub fn find(&self, status: Status, after: Option<Uuid>, ids: Option<Vec<u8>>) -> Vec<Order> {
        let orders = self.orders.range(after.unwrap_or_default()..).map(|(_, order)| order);
        let limit = ids.map_or(3, |ids| ids.len());
        orders.filter(|order| order.status == status).take(limit).cloned().collect()
    }

    pub fn quote(&self, line: Line, payment: Payment, weight: Weight) -> (Line, Payment, Weight) {
        (line, payment, weight)
    }

    pub fn price(&self, amount: Decimal, weight: Weight) -> (Decimal, Weight) {
        (amount, weight)
    }

    pub fn near(&self, #[serde(flatten)] at: Point, limit: u32) -> (Point, u32) {
        (at, limit)
    }
}
