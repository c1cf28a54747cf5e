//! Tests of duplicated requests.

use super::*;

#[test]
fn duplicate_is_served_and_its_response_discarded() {
    for (late, lane) in [(false, Lane::Log), (false, Lane::Control), (true, Lane::Log)] {
        let (_, stats) = run(3, async {
            let fixture =
                NetworkFixture::new(Links { duplicate: 1.0, late, ..Links::default() }).await;
            for body in ["a", "b", "c", "d", "e"] {
                assert_eq!(fixture.call(lane, body).await.unwrap(), body);
            }
            SimRuntime::sleep(SECOND * 20).await;
            let mut started = fixture.started();
            assert_eq!(started.is_sorted(), !late, "{started:?}");
            started.sort();
            assert_eq!(started, ["a", "a", "b", "b", "c", "c", "d", "d", "e", "e"]);
        });
        assert_eq!(stats.reached.get("network: duplicated"), Some(&5));
        assert_eq!(stats.reached.contains_key("network: late duplicate"), late);
    }
}

/// A client must not receive a definite error such as "overloaded" for a command whose duplicate
/// then executes.
#[test]
fn duplicated_client_request_has_unknown_outcome() {
    let (_, stats) = run(3, async {
        let fixture = NetworkFixture::new(Links { duplicate: 1.0, ..Links::default() }).await;
        for body in ["a", "b", "c"] {
            assert!(reason(fixture.call(Lane::Client, body).await).starts_with("lost: "));
        }
        SimRuntime::sleep(SECOND).await;
        assert_eq!(fixture.started(), ["a", "a", "b", "b", "c", "c"]);
    });
    assert_eq!(stats.reached.get("network: duplicated"), Some(&3));
}
