//! Tests that a caller is admitted once per connection, as with TCP.

use std::{
    future::ready,
    sync::atomic::{AtomicU32, Ordering},
};

use sixbells::transport::Caller;

use super::*;

#[derive(Default)]
struct CountsAdmissions(AtomicU32);

impl Service for CountsAdmissions {
    fn serve(&self, request: Message, _remaining: Duration) -> BoxFuture<'static, Message> {
        Box::pin(ready(Message { kind: Kind::Reply, ..request }))
    }

    fn admit(&self, _caller: Caller) -> BoxFuture<'static, Result<(), sixbells::CodedError>> {
        self.0.fetch_add(1, Ordering::Relaxed);
        Box::pin(ready(Ok(())))
    }
}

#[test]
fn caller_is_admitted_again_only_on_a_new_connection() {
    run(1, async {
        let fixture = NetworkFixture::new(Links::default()).await;
        fixture.server.close();
        let server = fixture.network.node(2, "n2", &identity(2));
        let service = Arc::new(CountsAdmissions::default());
        server.listen(service.clone()).await.unwrap();
        let admissions_after_call = async |lane| {
            fixture.call(lane, "x").await.unwrap();
            service.0.load(Ordering::Relaxed)
        };

        assert_eq!(admissions_after_call(Lane::Log).await, 1);
        assert_eq!(admissions_after_call(Lane::Log).await, 1);
        assert_eq!(admissions_after_call(Lane::Control).await, 2);
        fixture.network.reset(1, 2);
        assert_eq!(admissions_after_call(Lane::Log).await, 3);
    });
}
