//! Tests what the listing and the OpenAPI document say about the types.

use serde_json::{Value, json};
use sixbells::{Node, http::Api};

use crate::{http::send, orders::Orders};

async fn start() -> (Node<Orders>, Api<Orders>) {
    let node = Node::in_memory().await.unwrap();
    let methods = ["place", "take", "stock", "has_order", "find", "quote", "near", "price"];
    let api = Api::new(node.handle(), methods).unwrap();
    (node, api)
}

async fn get(api: &Api<Orders>, path: &str) -> Value {
    let (status, body) = send(api, &format!("GET {path}"), "").await;
    assert_eq!(status, 200, "{body}");
    serde_json::from_str(&body).unwrap()
}

fn component(name: &str) -> Value {
    json!({ "$ref": format!("#/components/schemas/{name}") })
}

#[tokio::test(start_paused = true)]
async fn the_listing_marks_only_fields_that_may_be_omitted() {
    let (_node, api) = start().await;
    let listing = get(&api, "/").await;
    let types = &listing["types"];

    let line =
        "{count: nonzero u32, details: any, discount?: u8, note?: string | null, price: any}";
    assert_eq!(types["Line"], line);
    // The default of `stock` is undecided, because it follows a `Sku`.
    assert_eq!(types["Product"], "{name: string, parts: [Product, ...], sku: string, stock: u64}");
    let order = types["Order"].as_str().unwrap();
    assert!(order.matches('?').count() == 1 && order.contains("via?"), "{order}");

    assert_eq!(listing["commands"]["take"]["can_wait"], true);
    assert_eq!(listing["commands"]["place"].get("can_wait"), None);
}

#[tokio::test(start_paused = true)]
async fn openapi_has_named_types_with_formats() {
    let (_node, api) = start().await;
    let schemas = &get(&api, "/openapi.json").await["components"]["schemas"];

    let order = &schemas["Order"]["properties"];
    let shipped = &schemas["StatusShipped"]["properties"]["Shipped"]["properties"];
    for (schema, format) in [
        (&order["placed"], "date-time"),
        (&order["callback"], "uri"),
        (&order["from"], "ip"),
        (&order["via"]["anyOf"][0], "ipv4"),
        (&shipped["parcel"], "uuid"),
        (&shipped["on"], "date"),
    ] {
        assert_eq!(*schema, json!({ "type": "string", "format": format }));
    }

    let variants = ["StatusName", "StatusFailed", "StatusMoved", "StatusShipped"].map(component);
    assert_eq!(schemas["Status"], json!({ "oneOf": variants }));
    assert_eq!(schemas["Line"]["properties"]["price"], json!({}));
    assert_eq!(schemas["Line"]["required"], json!(["count", "details", "price"]));
    assert_eq!(schemas["Discount"]["required"], json!(["type"]));
    assert_eq!(schemas["SystemTime"]["required"][0], "nanos_since_epoch");
    assert_eq!(schemas.get("Order2"), None, "commands and results share their types");
}

#[tokio::test(start_paused = true)]
async fn openapi_describes_each_kind_of_call() {
    let (_node, api) = start().await;
    let document = get(&api, "/openapi.json").await;
    let paths = &document["paths"];

    let place = &paths["/place"]["post"];
    assert_eq!(place["description"], "Places an order.\n\nEach ID can be used once.");
    assert_eq!(place["parameters"][0]["name"], "Idempotency-Key");
    assert_eq!(place["parameters"].get(1), None);
    assert_eq!(paths["/take"]["post"]["parameters"][1]["name"], "wait");

    let failures = &place["responses"]["422"]["content"]["application/json"]["schema"]["oneOf"];
    assert_eq!(*failures, json!([component("PlaceFailure"), component("ApiFailure")]));
    let failure = &document["components"]["schemas"]["PlaceFailure"];
    assert_eq!(failure["properties"]["error"], component("Refused"));

    for path in ["/has_order", "/has_order/watch"] {
        assert_eq!(paths[path]["get"]["parameters"], json!([]));
    }
    for path in ["/find", "/find/watch"] {
        assert_eq!(paths[path]["post"]["requestBody"]["required"], true);
    }
}

#[tokio::test(start_paused = true)]
async fn openapi_follows_the_quoting_of_integers() {
    let (_node, api) = start().await;
    let result = async |api| {
        let schema = "/paths/~1place/post/responses/200/content/application~1json/schema";
        get(&api, "/openapi.json").await.pointer(schema).unwrap().clone()
    };
    let number = result(api.clone().never_quote_integers()).await;
    let quoted = result(api.clone().quote_large_integers()).await;
    assert_eq!((&number["type"], &quoted["type"]), (&json!("integer"), &json!("string")));
    assert_eq!(result(api).await, json!({ "anyOf": [number, quoted] }));
}

#[tokio::test(start_paused = true)]
async fn a_query_string_rounds_a_float_but_not_a_decimal() {
    let (_node, api) = start().await;
    let near = get(&api, "/near?lat=48.858370000000001&lon=2&limit=1").await;
    assert_eq!(near[0]["lat"], 48.85837);
    let price = get(&api, "/price?amount=100000000000000.09&weight=0.10000000000000001").await;
    assert_eq!(price, json!(["100000000000000.09", 0.1]));
}
