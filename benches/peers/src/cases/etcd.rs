//! etcd's side of the comparison, through its watch and lock APIs and its HTTP gateway.
//!
//! A client multiplexes its watches on one stream, as etcd's own client does. Each contender has a
//! lease that outlasts the sample, so renewals cost etcd nothing. A `Lock` call logs one command.

use anyhow::Context;
use base64::prelude::{BASE64_STANDARD, Engine};
use http::Request;
use sixbells_gauge::System;
use tokio::{sync::watch, task::JoinSet};

use super::system::{Client, Cluster, Event, Events};
use crate::{
    etcd::Etcd,
    grpc::Channel,
    message::{
        LeaseGrantRequest, LockRequest, LockResponse, PutRequest, UnlockRequest,
        WatchCreateRequest, WatchRequest, WatchResponse,
    },
};

const LEASE_SECONDS: u64 = 24 * 60 * 60;

impl Cluster for Etcd {
    type Client = Channel;

    async fn wait_for_leader(&mut self) -> anyhow::Result<usize> {
        self.wait_for_replication().await?;
        self.leader().await
    }

    async fn client(&self, number: usize) -> anyhow::Result<Channel> {
        Ok(self.channel(number))
    }

    async fn term(&self, node_index: usize) -> anyhow::Result<u64> {
        Ok(self.status(node_index).await?.term)
    }

    fn cpu_seconds(&mut self) -> f64 {
        self.processes().resource_usage().cpu_seconds
    }

    fn http_addr(&self, number: usize) -> &str {
        self.client_addr(number)
    }

    fn http_write(key: &str, value: &str) -> http::Result<Request<String>> {
        let [key, value] = [key, value].map(|text| BASE64_STANDARD.encode(text));
        Request::post("/v3/kv/put").body(format!(r#"{{"key":"{key}","value":"{value}"}}"#))
    }

    fn http_read(key: &str) -> http::Result<Request<String>> {
        Request::post("/v3/kv/range")
            .body(format!(r#"{{"key":"{}"}}"#, BASE64_STANDARD.encode(key)))
    }

    async fn stop(&mut self) -> anyhow::Result<()> {
        self.processes().kill_all().await
    }
}

impl Client for Channel {
    /// The key that represents the holder.
    type Grant = Vec<u8>;

    async fn put(&self, key: String, value: u64) -> anyhow::Result<()> {
        let request = PutRequest { key: key.into(), value: value.to_be_bytes().into() };
        self.call("/etcdserverpb.KV/Put", &request).await
    }

    fn watch(&self, keys: Vec<String>, events: &Events, tasks: &mut JoinSet<()>) {
        let channel = self.clone();
        let events = events.clone();
        tasks.spawn(async move {
            if let Err(error) = watch_loop(&channel, keys, &events).await {
                events.failed(error);
            }
        });
    }

    async fn follow(
        self,
        seen: watch::Sender<u64>,
    ) -> anyhow::Result<impl Future<Output = anyhow::Result<!>> + Send + 'static> {
        // This range has all keys.
        let create = Some(WatchCreateRequest { key: vec![0], range_end: vec![0] });
        let requests = [WatchRequest { create }].into_iter();
        let mut stream = self.stream("/etcdserverpb.Watch/Watch", requests).await?;
        anyhow::ensure!(stream.next::<WatchResponse>().await?.created, "etcd created no watch");

        Ok(async move {
            let _connection = self;
            loop {
                let response: WatchResponse = stream.next().await?;
                anyhow::ensure!(!response.canceled, "etcd cancelled: {}", response.cancel_reason);
                seen.send_modify(|seen| *seen += response.events.len() as u64);
            }
        })
    }

    async fn register(&self, id: u64) -> anyhow::Result<()> {
        let request = LeaseGrantRequest { ttl: LEASE_SECONDS, id };
        self.call("/etcdserverpb.Lease/LeaseGrant", &request).await
    }

    async fn acquire(&self, id: u64) -> anyhow::Result<Option<Vec<u8>>> {
        let request = LockRequest { name: "lock".into(), lease: id };
        let response: LockResponse =
            self.call_without_timeout("/v3lockpb.Lock/Lock", &request).await?;
        Ok(Some(response.key))
    }

    async fn release(&self, key: Vec<u8>) -> anyhow::Result<()> {
        self.call("/v3lockpb.Lock/Unlock", &UnlockRequest { key }).await
    }
}

async fn watch_loop(channel: &Channel, keys: Vec<String>, events: &Events) -> anyhow::Result<()> {
    let requests = keys.into_iter().map(|key| WatchRequest {
        create: Some(WatchCreateRequest { key: key.into(), range_end: Vec::new() }),
    });
    let mut stream = channel.stream("/etcdserverpb.Watch/Watch", requests).await?;
    loop {
        let response: WatchResponse = stream.next().await?;
        anyhow::ensure!(!response.canceled, "etcd cancelled a watch: {}", response.cancel_reason);
        if response.created {
            events.send(Event::Opened);
        }
        for event in response.events {
            let value = event.kv.context("a watch event has no value")?.value;
            events.changed(u64::from_be_bytes(value.as_slice().try_into()?));
        }
    }
}
