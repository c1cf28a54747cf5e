//! The file that describes a service.
//!
//! Owns [`File`]. In: TOML. Out: how to start nodes and what clients say, or what is wrong, with its line.
//!
//! Does not: start anything.

use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};

use anyhow::Context;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use serde_json::Value as Json;
use sixbells_checker::command::BadArguments;
use sixbells_checker::history::Value;

use super::link::Links;
use super::words::Words;
use crate::generator::Invocation;

/// See the module. Texts may have words in braces: see `jepsen/services/etcd.toml`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct File {
    /// How many nodes there are.
    #[serde(default = "three")]
    pub(super) nodes: usize,
    /// The nodes that clients ask, from 1. All, if nothing is said.
    #[serde(default)]
    ask: Vec<usize>,
    /// Names for the ports of a node. Clients dial the first.
    pub(super) ports: Vec<String>,
    /// The port that nodes dial each other by.
    links: Option<String>,
    start: Vec<String>,
    /// The command that starts the first node, if it differs from `start`.
    start_first: Option<Vec<String>>,
    #[serde(default = "second")]
    pub(super) timeout_ms: u64,
    /// Errors with one of these texts say that nothing happened.
    #[serde(default)]
    pub(super) definite: Vec<String>,
    pub(super) ready: Option<Request>,
    read: Option<Request>,
    write: Option<Request>,
    cas: Option<Request>,
    /// A program in place of HTTP.
    pub(super) client: Option<Vec<String>>,
    /// What to run when the leader is cut off, with the words of the next one.
    pub(super) cut_off: Option<Vec<String>>,
    /// What to run afterwards, for each other node.
    pub(super) healed: Option<Vec<String>>,
    /// Where the file is.
    #[serde(skip)]
    pub(super) folder: PathBuf,
}

/// An HTTP request, and what its answer says.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Request {
    pub(super) method: Option<String>,
    pub(super) path: String,
    pub(super) body: Option<String>,
    /// A text that the answer has if it worked.
    pub(super) has: Option<String>,
    /// Where the value stands in the answer: a JSON pointer.
    value: Option<String>,
    #[serde(default)]
    base64: bool,
}

fn three() -> usize {
    3
}

fn second() -> u64 {
    1_000
}

impl File {
    /// # Errors
    /// What is wrong with it.
    pub(super) fn read(path: &Path) -> Result<Self, BadArguments> {
        let wrong =
            |error: &dyn std::fmt::Display| BadArguments(format!("{}: {error}", path.display()));
        let text = std::fs::read_to_string(path).map_err(|error| wrong(&error))?;
        let mut file: File = toml::from_str(&text).map_err(|error| wrong(&error))?;
        let folder = path.canonicalize().map_err(|error| wrong(&error))?;
        file.folder = folder.parent().map(Path::to_owned).unwrap_or_default();
        file.check().map_err(|error| wrong(&error))?;
        Ok(file)
    }

    fn check(&self) -> Result<(), String> {
        let known = |name: &String| self.ports.contains(name);
        if !(1..=100).contains(&self.nodes) || self.ports.is_empty() || self.start.is_empty() {
            return Err(
                "it needs 1 to 100 `nodes`, at least one name in `ports`, and a command in `start`"
                    .to_owned(),
            );
        }
        if let Some(node) = self.ask.iter().find(|node| !(1..=self.nodes).contains(*node)) {
            return Err(format!(
                "`ask` names node {node}, and there are nodes 1 to {}",
                self.nodes
            ));
        }
        if let Some(links) = self.links.as_ref().filter(|links| !known(links)) {
            return Err(format!("`links` is {links}, which is not among `ports`"));
        }
        if self.client.is_none()
            && (self.read.is_none() || self.write.is_none() || self.ready.is_none())
        {
            return Err("it needs [ready], [read] and [write], or a `client`".to_owned());
        }
        if self.read.as_ref().is_some_and(|read| read.value.is_none()) {
            return Err(
                "[read] needs `value`: where the value stands in the answer, such as \"/value\""
                    .to_owned(),
            );
        }
        let mut words = self.words(0, "", &|_| 0, &|_| 0);
        for name in ["key", "value", "from", "to"] {
            words = words.with(name, "").with(&format!("{name}64"), "");
        }
        let words = words.with("to_leader", "");
        let commands = [
            Some(&self.start),
            self.start_first.as_ref(),
            self.client.as_ref(),
            self.cut_off.as_ref(),
            self.healed.as_ref(),
        ];
        let requests = [&self.ready, &self.read, &self.write, &self.cas].into_iter().flatten();
        let texts =
            requests.flat_map(|request| [Some(&request.path), request.body.as_ref()]).flatten();
        match commands
            .into_iter()
            .flatten()
            .flatten()
            .chain(texts)
            .find_map(|text| words.unknown(text))
        {
            Some(word) => Err(format!("{{{word}}} stands for nothing")),
            None => Ok(()),
        }
    }

    /// Turns a compare-and-set into a write if its client has seen no value to expect yet, or if the system has no compare-and-set.
    pub(super) fn possible(&self, asked: Invocation) -> Invocation {
        let has_cas = self.cas.is_some() || self.client.is_some();
        match asked.argument.as_pair() {
            Some((from, to)) if asked.f == "cas" && (*from == Value::Nil || !has_cas) => {
                Invocation { f: "write", argument: to.clone(), ..asked }
            }
            _ => asked,
        }
    }

    /// The nodes that clients ask.
    pub(super) fn asked(&self) -> Vec<usize> {
        let mut all: Vec<usize> = (0..self.nodes).map(|client| self.node_of(client)).collect();
        all.sort_unstable();
        all.dedup();
        all
    }

    /// The node that a client asks.
    pub(super) fn node_of(&self, client: usize) -> usize {
        match self.ask.len() {
            0 => client % self.nodes,
            count => self.ask[client % count] - 1,
        }
    }

    pub(super) fn request(&self, f: &str) -> Option<&Request> {
        match f {
            "read" => self.read.as_ref(),
            "write" => self.write.as_ref(),
            _ => self.cas.as_ref(),
        }
    }

    pub(super) fn start_of(&self, node: usize, words: &Words) -> Vec<String> {
        let first = self.start_first.as_ref().filter(|_| node == 0);
        words.fill_all(first.unwrap_or(&self.start))
    }

    /// Finds free ports, makes folders, and opens the links.
    pub(super) fn places(&self, folder: &Path) -> anyhow::Result<(Links, Vec<Words>)> {
        let count = self.nodes * self.ports.len();
        // All are held until all are known, so that none comes twice.
        let held: Result<Vec<TcpListener>, _> =
            (0..count).map(|_| TcpListener::bind((Ipv4Addr::LOCALHOST, 0))).collect();
        let held = held.context("no free port")?;
        let ports: Result<Vec<u16>, _> =
            held.iter().map(|port| port.local_addr().map(|address| address.port())).collect();
        let ports = ports?;
        drop(held);
        let linked =
            self.links.as_ref().and_then(|links| self.ports.iter().position(|port| port == links));
        let targets: Vec<u16> = linked.map_or(Vec::new(), |linked| {
            (0..self.nodes).map(|node| ports[node * self.ports.len() + linked]).collect()
        });
        let links = Links::open(&targets)?;
        let words = (0..self.nodes).map(|node| {
            let data = folder.canonicalize()?.join("data").join(format!("n{}", node + 1));
            std::fs::create_dir_all(&data)?;
            let port = |at: usize| ports[node * self.ports.len() + at];
            Ok(self.words(node, &data.display().to_string(), &port, &|node| links.port(node)))
        });
        let words: anyhow::Result<Vec<Words>> = words.collect();
        Ok((links, words?))
    }

    fn words(
        &self,
        node: usize,
        data: &str,
        port: &dyn Fn(usize) -> u16,
        link: &dyn Fn(usize) -> u16,
    ) -> Words {
        let mut words = Words::default().with("id", &(node + 1).to_string()).with("data", data);
        for (at, name) in self.ports.iter().enumerate() {
            words = words.with(name, &port(at).to_string());
        }
        words = words.with("to_me", &link(node).to_string());
        (0..self.nodes).fold(words, |words, other| {
            words.with(&format!("to_{}", other + 1), &link(other).to_string())
        })
    }
}

impl Request {
    /// The value that a read returned.
    pub(super) fn read(&self, answer: &str) -> Result<Value, String> {
        let json: Json =
            serde_json::from_str(answer).map_err(|error| format!("{error}: {answer}"))?;
        let found = json.pointer(self.value.as_deref().unwrap_or_default());
        let text = match found {
            None | Some(Json::Null) => return Ok(Value::Nil),
            Some(Json::String(text)) => text.clone(),
            Some(other) => other.to_string(),
        };
        let text = match self.base64 {
            true => STANDARD
                .decode(&text)
                .ok()
                .and_then(|bytes| String::from_utf8(bytes).ok())
                .unwrap_or(text),
            false => text,
        };
        // Clients write only numbers. So any other text is judged as a value that was never written.
        Ok(text.parse().map_or(Value::Text(text), Value::Int))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<File, String> {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("service.toml");
        std::fs::write(&path, text).unwrap();
        File::read(&path).map_err(|error| error.0)
    }

    #[test]
    fn a_mistake_is_refused_with_its_place() {
        let good = "ports = [\"client\"]\nstart = [\"x\", \"{client}\"]\nclient = [\"y\"]\n";
        assert_eq!(read(good).unwrap().nodes, 3);
        assert!(read(&format!("{good}nodse = 3\n")).unwrap_err().contains("line 4"));
        assert!(read(&good.replace("{client}", "{clinet}")).unwrap_err().contains("{clinet}"));
        assert!(
            read(&format!("{good}links = \"peer\"\n")).unwrap_err().contains("`links` is peer")
        );
        assert!(read("ports = [\"client\"]\nstart = [\"x\"]\n").unwrap_err().contains("[read]"));
    }

    #[test]
    fn a_value_is_found_in_its_place() {
        let request = |value: &str, base64| Request {
            method: None,
            path: String::new(),
            body: None,
            has: None,
            value: Some(value.to_owned()),
            base64,
        };
        let answer = r#"{"kvs":[{"value":"MTc="}]}"#;
        assert_eq!(request("/kvs/0/value", true).read(answer), Ok(Value::Int(17)));
        assert_eq!(request("/kvs/1/value", true).read(answer), Ok(Value::Nil));
        let strange = request("/kvs/0/value", false).read(answer);
        assert_eq!(strange, Ok(Value::Text("MTc=".to_owned())));
    }
}
