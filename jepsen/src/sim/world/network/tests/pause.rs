//! Tests that messages for a paused host are buffered, and survive a later partition.

use super::*;

const PAUSE_DURATION: Duration = Duration::from_millis(500);

/// Makes a call, pauses `host`, and cuts the link to it just before resuming it. Returns the reply,
/// and the requests that had started before the host resumed.
async fn call_during_pause(
    fixture: &NetworkFixture,
    host: Host,
    after: Duration,
) -> (String, Vec<String>) {
    let pause = async {
        SimRuntime::sleep(after).await;
        world::pause(host);
        SimRuntime::sleep(PAUSE_DURATION).await;
        fixture.network.cut(3 - host, host);
        let started = fixture.started();
        world::resume(host);
        started
    };
    let (result, started) = join(fixture.call(Lane::Log, "a"), pause).await;
    (result.unwrap(), started)
}

#[test]
fn paused_host_reads_response_after_resuming() {
    let read_at = |seed| {
        let after = Duration::from_millis(35);
        let (since_resume, stats) = run(seed, async {
            let fixture =
                NetworkFixture::new(Links { delay: ms(20, 30), ..Links::default() }).await;
            let (reply, started) = call_during_pause(&fixture, 1, after).await;
            assert_eq!((reply.as_str(), started), ("a", vec!["a".to_owned()]));
            assert_eq!(fixture.count(MessageFault::Unread), 1);
            world::now() - after - PAUSE_DURATION
        });
        assert!(since_resume < Duration::from_millis(5), "{since_resume:?}");
        (since_resume, stats.hash)
    };
    assert_eq!(read_at(1), read_at(1));
    assert_ne!(read_at(1).0, read_at(2).0, "buffered responses are read after a random delay");
}

#[test]
fn paused_host_serves_request_after_resuming() {
    run(1, async {
        let fixture = NetworkFixture::new(Links::default()).await;
        let (reply, started) = call_during_pause(&fixture, 2, Duration::ZERO).await;
        assert_eq!((reply.as_str(), started), ("a", vec![]));
        assert_eq!(
            (fixture.started(), fixture.count(MessageFault::Unread)),
            (vec!["a".to_owned()], 0)
        );
    });
}
