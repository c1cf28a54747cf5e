//! Tests the batching of concurrent client requests.

use sixbells::transport::Request;

use super::*;

/// A service that accepts proposals in batches, and records the batch sizes.
struct BatchingService(Arc<Mutex<Vec<usize>>>);

impl Service for BatchingService {
    fn serve(&self, request: Message, _remaining: Duration) -> BoxFuture<'static, Message> {
        self.0.lock().unwrap().push(1);
        Box::pin(async move { Message { kind: Kind::Reply, ..request } })
    }

    fn is_batchable(&self, kind: Kind) -> bool {
        kind == Kind::Propose
    }

    fn serve_batch(&self, requests: Vec<Request>) -> BoxFuture<'static, ()> {
        self.0.lock().unwrap().push(requests.len());
        for Request { message, remaining, answer } in requests {
            assert!(remaining < TIMEOUT, "latency is deducted from the timeout");
            answer(Message { kind: Kind::Reply, ..message });
        }
        Box::pin(async {})
    }
}

#[test]
fn buffered_client_requests_are_batched() {
    run(1, async {
        let network = SimNetwork::new(Links { delay: ms(1, 2), ..Links::default() });
        world::boot(1);
        world::boot(2);
        let caller = network.node(1, "n1", &identity(1));
        let batch_sizes = Arc::new(Mutex::new(Vec::new()));
        let server = network.node(2, "n2", &identity(2));
        server.listen(Arc::new(BatchingService(batch_sizes.clone()))).await.unwrap();
        let call = async |kind, lane, n: u8| {
            let request = Message { kind, request: n.into(), body: vec![n].into() };
            caller.call(0, &peer(2), lane, request, TIMEOUT).await.unwrap().body[0]
        };
        let call_concurrently = async |kind, lane| {
            let replies = join_all((0..40).map(|n| call(kind, lane, n))).await;
            assert_eq!(replies, (0..40).collect::<Vec<u8>>());
            std::mem::take(&mut *batch_sizes.lock().unwrap())
        };
        let batches = call_concurrently(Kind::Propose, Lane::Client).await;
        assert!(batches.len() < 20 && batches.iter().sum::<usize>() == 40, "{batches:?}");
        assert_eq!(call_concurrently(Kind::Status, Lane::Client).await, [1; 40]);
        assert_eq!(call_concurrently(Kind::Propose, Lane::Control).await, [1; 40]);
        assert_eq!(call(Kind::Propose, Lane::Client, 7).await, 7);
        assert_eq!(*batch_sizes.lock().unwrap(), [1], "a lone request is served by itself");
    });
}
