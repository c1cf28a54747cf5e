//! The child process that runs one sixbells node, whose state machine uses both waiting hints.
//!
//! It serves the HTTP API. Each line of stdin is the number of embedded watches in the whole
//! cluster. The node replaces its watches with its share of them, and prints a line for each event:
//! `opened`, a new value or an error. It exits when stdin closes.

use std::{collections::BTreeMap, path::PathBuf};

use clap::Args;
use serde::{Deserialize, Serialize};
use sixbells::{At, Node, http::Api};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    net::TcpListener,
    sync::mpsc::unbounded_channel,
    task::JoinSet,
};

use super::system::{Client, Event, Events, share_of_keys};
use crate::placement::NODES;

/// A key-value store and one lock.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Store {
    values: BTreeMap<String, u64>,
    texts: BTreeMap<String, String>,
    holder: Option<u64>,
}

#[sixbells::state_machine]
impl Store {
    pub fn set(&mut self, key: String, value: u64, at: &At) {
        at.wake(&key);
        self.values.insert(key, value);
    }

    pub fn get(&self, key: &str) -> Option<u64> {
        self.values.get(key).copied()
    }

    pub fn set_text(&mut self, key: String, text: String) {
        self.texts.insert(key, text);
    }

    pub fn text(&self, key: &str) -> Option<String> {
        self.texts.get(key).cloned()
    }

    /// Takes the lock if it is free, and returns whether `id` holds it.
    #[waits_for(is_free)]
    pub fn lock(&mut self, id: u64, at: &At) -> bool {
        at.wake(());
        *self.holder.get_or_insert(id) == id
    }

    pub fn unlock(&mut self, id: u64, at: &At) {
        at.wake(());
        self.holder.take_if(|holder| *holder == id);
    }

    pub fn is_free(&self) -> bool {
        self.holder.is_none()
    }
}

#[derive(Args)]
pub(crate) struct Spec {
    /// This node's position in `addrs`.
    index: usize,
    http_addr: String,
    dir: PathBuf,
    addrs: Vec<String>,
}

pub(crate) async fn serve(Spec { index, http_addr, dir, addrs }: &Spec) -> anyhow::Result<()> {
    let listener = TcpListener::bind(http_addr).await?;
    let node = Node::<Store>::builder(*index as u64 + 1)
        .data_dir(dir)
        .listen(addrs[*index].clone())
        .peers((1..).zip(addrs.clone()))
        .start()
        .await?;
    let store = StoreHandle::from(node.handle());
    let api = Api::new(node.handle(), ["set_text", "text"])?;
    tokio::spawn(axum::serve(listener, axum::Router::new().fallback_service(api)).into_future());

    let (sender, mut received) = unbounded_channel();
    let events = Events(sender);
    let mut commands = BufReader::new(tokio::io::stdin()).lines();
    let mut watchers = JoinSet::new();
    loop {
        tokio::select! {
            command = commands.next_line() => {
                let Some(count) = command? else { return Ok(()) };
                watchers.shutdown().await;
                let keys = share_of_keys(count.parse()?, *index, NODES);
                Client::watch(&store, keys, &events, &mut watchers);
            }
            // This runs on the main thread, so a full pipe does not block the node's tasks.
            Some(event) = received.recv() => match event {
                Event::Opened => println!("opened"),
                Event::Changed { value, .. } => println!("{value}"),
                Event::Failed(message) => println!("{message}"),
            },
        }
    }
}
