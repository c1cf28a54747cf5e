//! Tests the JSON converters with serde_json's `arbitrary_precision`, which any dependency of an
//! application can enable.

mod http;
#[path = "../it/api/json_oracle.rs"]
mod json_oracle;

#[path = "../it/support"]
#[expect(dead_code, reason = "these tests need only a part of the harness")]
mod support {
    pub(crate) mod real_time;
    mod tcp_cluster;
    mod wait;

    pub(crate) use self::{real_time::free_ports, tcp_cluster::*, wait::*};
}

use rust_decimal::Decimal;
use serde::{Deserialize, Serialize};
use sixbells::{Node, http::Api};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Till(Decimal);

#[sixbells::state_machine]
impl Till {
    pub fn add(&mut self, amount: Decimal) -> Decimal {
        self.0 += amount;
        self.0
    }
}

#[tokio::test(start_paused = true)]
async fn a_decimal_may_be_a_number() {
    let node = Node::<Till>::in_memory().await.unwrap();
    let api = Api::new(node.handle(), ["add"]).unwrap();
    let response = http::send(&api, "POST /add", r#"{"amount":9.99}"#).await;
    assert_eq!(response, (200, r#""9.99""#.to_owned()));
}
