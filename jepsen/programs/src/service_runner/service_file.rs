//! Parses and validates the TOML file that describes a service under test.
//!
//! The file defines how to start the nodes and which requests clients send. Mistakes are reported
//! before any node starts, with a line number if the TOML parser detects them.

use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};

use anyhow::Context;
use serde::Deserialize;
use sixbells_checker::command::BadArguments;

use super::model::{Capabilities, Model};
use super::placeholders::Placeholders;
use super::proxy::Proxies;
use super::request::{RequestSpec, StatusMap};
use crate::nemesis::Fault;

/// A service file. Commands and requests may contain `{placeholders}`. See
/// `jepsen/services/etcd.toml` for an example.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ServiceFile {
    /// The data type that the service stores under each key.
    #[serde(default)]
    model: Model,
    /// The number of nodes.
    #[serde(default = "default_nodes")]
    pub(super) nodes: usize,
    /// The nodes that receive client requests, numbered from 1. Empty means all nodes.
    #[serde(default)]
    ask: Vec<usize>,
    /// The names of each node's ports. Clients connect to the first.
    pub(super) ports: Vec<String>,
    /// The name of the port that nodes use to connect to each other.
    links: Option<String>,
    start: Vec<String>,
    /// The command that starts the first node, if it differs from `start`.
    start_first: Option<Vec<String>>,
    #[serde(default = "default_timeout_ms")]
    pub(super) timeout_ms: u64,
    /// An error response that matches one of these patterns means that the request had no effect.
    #[serde(default)]
    pub(super) definite: Vec<String>,
    /// The default meanings of HTTP status codes. Each request can override them.
    #[serde(default)]
    status: StatusMap,
    pub(super) ready: Option<RequestSpec>,
    read: Option<RequestSpec>,
    write: Option<RequestSpec>,
    cas: Option<RequestSpec>,
    add: Option<RequestSpec>,
    enqueue: Option<RequestSpec>,
    dequeue: Option<RequestSpec>,
    /// A client program to use instead of the HTTP requests.
    pub(super) client: Option<Vec<String>>,
    /// The failover command, run with the next leader's placeholders once the leader is isolated.
    pub(super) cut_off: Option<Vec<String>>,
    /// The command to run for each follower after a fault is healed.
    pub(super) healed: Option<Vec<String>>,
    /// The directory that contains the service file. Commands run there.
    #[serde(skip)]
    pub(super) dir: PathBuf,
}

fn default_nodes() -> usize {
    3
}

fn default_timeout_ms() -> u64 {
    1_000
}

impl ServiceFile {
    /// Loads the service file at `path`.
    ///
    /// # Errors
    /// Fails if the file is unreadable or invalid.
    pub(super) fn read(path: &Path) -> Result<Self, BadArguments> {
        let invalid =
            |error: &dyn std::fmt::Display| BadArguments(format!("{}: {error}", path.display()));
        let text = std::fs::read_to_string(path).map_err(|error| invalid(&error))?;
        let mut file: ServiceFile = toml::from_str(&text).map_err(|error| invalid(&error))?;
        let canonical = path.canonicalize().map_err(|error| invalid(&error))?;
        file.dir = canonical.parent().map(Path::to_owned).unwrap_or_default();
        let Self { status, read, write, cas, add, enqueue, dequeue, .. } = &mut file;
        for request in [read, write, cas, add, enqueue, dequeue].into_iter().flatten() {
            request.status = status.clone().into_iter().chain(request.status.clone()).collect();
        }
        file.validate().map_err(|error| invalid(&error))?;
        Ok(file)
    }

    fn validate(&self) -> Result<(), String> {
        if !(1..=100).contains(&self.nodes) || self.ports.is_empty() || self.start.is_empty() {
            return Err(
                "a service needs 1 to 100 `nodes`, at least one name in `ports`, and a command \
                 in `start`"
                    .to_owned(),
            );
        }
        if let Some(node) = self.ask.iter().find(|node| !(1..=self.nodes).contains(*node)) {
            return Err(format!(
                "`ask` refers to node {node}, but the nodes are numbered 1 to {}",
                self.nodes
            ));
        }
        if let Some(links) = self.links.as_ref().filter(|links| !self.ports.contains(links)) {
            return Err(format!("`links` is {links}, which is not listed in `ports`"));
        }
        if self.client.is_none() {
            self.validate_requests()?;
        }

        // Define every placeholder with a dummy value, to find misspelled ones.
        let mut placeholders = self.placeholders(0, "", &|_| 0, &|_| 0);
        for name in ["key", "value", "from", "to"] {
            placeholders = placeholders.with(name, "").with(&format!("{name}64"), "");
        }
        let placeholders = placeholders.with("to_leader", "");
        match self.templates().find_map(|text| placeholders.find_unknown(text)) {
            Some(placeholder) => Err(format!("unknown placeholder {{{placeholder}}}")),
            None => Ok(()),
        }
    }

    fn validate_requests(&self) -> Result<(), String> {
        let (required, optional) = self.model.requests();
        if self.ready.is_none() || required.iter().any(|f| self.request(f).is_none()) {
            return Err(format!(
                "this `model` requires the sections [ready] and [{}], unless `client` is set",
                required.join("] and [")
            ));
        }

        for (f, request) in self.requests() {
            if !required.contains(&f) && !optional.contains(&f) {
                return Err(format!(
                    "[{f}] is not an operation of this `model`: remove the section, or choose \
                     another model (register, set, queue or counter)"
                ));
            }
            if matches!(f, "read" | "dequeue") && request.value.is_none() {
                return Err(format!(
                    "[{f}] needs `value`: a JSON pointer into the response, such as \"/value\", \
                     or \"\" for the whole body"
                ));
            }
            let uses = |placeholder: &str| {
                request.body.iter().chain([&request.path]).any(|text| text.contains(placeholder))
            };
            let writes =
                matches!(f, "write" | "enqueue") || (f == "add" && self.model == Model::Set);
            if writes && !["{value}", "{value64}", "{to}", "{to64}"].into_iter().any(uses) {
                return Err(format!("[{f}] needs {{value}} in its `path` or its `body`"));
            }
            let is_status =
                |status: &&String| status.parse().is_ok_and(|n: u16| (100..600).contains(&n));
            if let Some(status) = request.status.keys().find(|status| !is_status(status)) {
                return Err(format!("{status} in `status` is not an HTTP status code"));
            }
        }

        let Capabilities { model, has_read, add_returns_total, .. } = self.capabilities();
        if model == Model::Counter && !has_read && !add_returns_total {
            Err("a counter needs [read], or `value` in [add] pointing to the new total in \
                     the response"
                .to_owned())
        } else {
            Ok(())
        }
    }

    /// Whether the nodes' traffic can pass through the proxies.
    pub(super) fn has_links(&self) -> bool {
        self.links.is_some()
    }

    /// Returns the faults that can affect this service on this platform.
    pub(super) fn supported_faults(&self) -> Vec<Fault> {
        let mut faults = vec![Fault::Kill, Fault::Pause];
        if self.has_links() && self.nodes > 1 {
            faults.push(Fault::Delay);
            if cfg!(target_os = "linux") {
                faults.push(Fault::Partition);
            }
        }
        faults
    }

    /// Returns a warning if a proxy placeholder is used although `links` is not set.
    pub(super) fn warning(&self) -> Option<String> {
        let links = (1..=self.nodes)
            .map(|node| format!("{{to_{node}}}"))
            .chain(["{to_me}".into(), "{to_leader}".into()]);
        let mut used = links.filter(|link| self.templates().any(|text| text.contains(link)));
        let link = used.next().filter(|_| self.links.is_none())?;
        Some(format!(
            "{link} expands to 0 because `links` is not set: set it to the name of the port that \
             nodes use to connect to each other"
        ))
    }

    /// Returns a note for the report if reads rely on the default meaning of HTTP 404.
    pub(super) fn default_status_note(&self) -> Option<String> {
        let (f, request) = self.requests().find(|(f, _)| matches!(*f, "read" | "dequeue"))?;
        (!request.status.contains_key("404")).then(|| {
            format!(
                "treating HTTP 404 from a {f} as an empty result; set `status` in the service \
                 file to override this"
            )
        })
    }

    /// Returns every string that may contain placeholders.
    fn templates(&self) -> impl Iterator<Item = &String> {
        let commands = [&self.start_first, &self.client, &self.cut_off, &self.healed];
        let requests = self.ready.iter().chain(self.requests().map(|(_, request)| request));
        let commands = self.start.iter().chain(commands.into_iter().flatten().flatten());
        commands.chain(requests.flat_map(|request| request.body.iter().chain([&request.path])))
    }

    pub(super) fn capabilities(&self) -> Capabilities {
        let has = |f| self.client.is_some() || self.request(f).is_some();
        let has_key = |text: &String| text.contains("{key}") || text.contains("{key64}");
        Capabilities {
            model: self.model,
            has_keys: self.client.is_some() || self.templates().any(has_key),
            has_cas: has("cas"),
            has_read: has("read"),
            add_returns_total: self.add.as_ref().is_some_and(|add| add.value.is_some()),
        }
    }

    /// Returns the indexes of the nodes that receive client requests.
    pub(super) fn client_nodes(&self) -> Vec<usize> {
        let mut nodes: Vec<usize> =
            (0..self.nodes).map(|client| self.node_for_client(client)).collect();
        nodes.sort_unstable();
        nodes.dedup();
        nodes
    }

    /// Returns the index of the node that `client` connects to.
    pub(super) fn node_for_client(&self, client: usize) -> usize {
        match self.ask.len() {
            0 => client % self.nodes,
            count => self.ask[client % count] - 1,
        }
    }

    pub(super) fn request(&self, f: &str) -> Option<&RequestSpec> {
        self.requests().find_map(|(name, request)| (name == f).then_some(request))
    }

    fn requests(&self) -> impl Iterator<Item = (&'static str, &RequestSpec)> {
        let all = [
            ("read", &self.read),
            ("write", &self.write),
            ("cas", &self.cas),
            ("add", &self.add),
            ("enqueue", &self.enqueue),
            ("dequeue", &self.dequeue),
        ];
        all.into_iter().filter_map(|(f, request)| Some((f, request.as_ref()?)))
    }

    pub(super) fn start_command(&self, node: usize, placeholders: &Placeholders) -> Vec<String> {
        let first = self.start_first.as_ref().filter(|_| node == 0);
        placeholders.expand_all(first.unwrap_or(&self.start))
    }

    /// Allocates ports, creates data directories and starts the proxies. Returns the proxies and
    /// each node's placeholder values.
    pub(super) fn provision(&self, run_dir: &Path) -> anyhow::Result<(Proxies, Vec<Placeholders>)> {
        let count = self.nodes * self.ports.len();
        // Keep every listener open until all ports are chosen, so that no port is chosen twice.
        let listeners: Result<Vec<TcpListener>, _> =
            (0..count).map(|_| TcpListener::bind((Ipv4Addr::LOCALHOST, 0))).collect();
        let listeners = listeners.context("no free port")?;
        let ports: Result<Vec<u16>, _> =
            listeners.iter().map(|port| port.local_addr().map(|address| address.port())).collect();
        let ports = ports?;
        let peer_port_index =
            self.links.as_ref().and_then(|links| self.ports.iter().position(|port| port == links));
        let targets: Vec<u16> = peer_port_index.map_or(Vec::new(), |peer_port_index| {
            (0..self.nodes).map(|node| ports[node * self.ports.len() + peer_port_index]).collect()
        });
        let links = Proxies::open(&targets)?;
        // The proxies bind ephemeral ports too, and must not be given one that a node needs.
        drop(listeners);
        let placeholders = (0..self.nodes).map(|node| {
            let data = run_dir.canonicalize()?.join("data").join(format!("n{}", node + 1));
            std::fs::create_dir_all(&data)?;
            let port = |index: usize| ports[node * self.ports.len() + index];
            Ok(self
                .placeholders(node, &data.display().to_string(), &port, &|node| links.port(node)))
        });
        let placeholders: anyhow::Result<Vec<Placeholders>> = placeholders.collect();
        Ok((links, placeholders?))
    }

    fn placeholders(
        &self,
        node: usize,
        data: &str,
        port: &dyn Fn(usize) -> u16,
        proxy_port: &dyn Fn(usize) -> u16,
    ) -> Placeholders {
        let mut placeholders =
            Placeholders::default().with("id", &(node + 1).to_string()).with("data", data);
        for (index, name) in self.ports.iter().enumerate() {
            placeholders = placeholders.with(name, &port(index).to_string());
        }
        placeholders = placeholders.with("to_me", &proxy_port(node).to_string());
        (0..self.nodes).fold(placeholders, |placeholders, other| {
            placeholders.with(&format!("to_{}", other + 1), &proxy_port(other).to_string())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<ServiceFile, String> {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("service.toml");
        std::fs::write(&path, text).unwrap();
        ServiceFile::read(&path).map_err(|error| error.0)
    }

    #[test]
    fn errors_identify_the_invalid_setting() {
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
    fn request_sections_must_match_the_model() {
        let head = "ports = ['p']\nstart = ['x']\nmodel = 'counter'\nready.path = '/'\n";
        let error_for = |rest: &str| read(&format!("{head}{rest}")).unwrap_err();
        assert!(error_for("").contains("[add]"));
        let set = format!("{head}add.path = '/'\nread = {{ path = '/', value = '' }}")
            .replace("counter", "set");
        assert!(read(&set).unwrap_err().contains("[add] needs {value}"));
        assert!(error_for("add.path = '/'").contains("[read], or `value` in [add]"));
        assert!(
            error_for("add = { path = '/', value = '' }\ncas.path = '/'").contains("[cas] is not")
        );
        assert!(
            error_for("add = { path = '/', value = '' }\nstatus.busy = 'not-done'")
                .contains("busy")
        );
    }

    /// The kernel picks ports at random, so the test uses enough of them to make a collision likely.
    #[test]
    fn proxies_never_take_the_port_of_a_node() {
        let names: Vec<String> = (0..20).map(|port| format!("p{port}")).collect();
        let text =
            format!("nodes = 9\nports = {names:?}\nlinks = 'p0'\nstart = ['x']\nclient = ['y']");
        let file = read(&text).unwrap();
        let folder = tempfile::tempdir().unwrap();
        for _ in 0..30 {
            let (_proxies, nodes) = file.provision(folder.path()).unwrap();
            let proxy_ports: Vec<&str> = nodes.iter().map(|node| node.get("to_me")).collect();
            for node in &nodes {
                assert!(names.iter().all(|name| !proxy_ports.contains(&node.get(name))));
            }
        }
    }

    /// Without `links`, nodes would connect to port 0, which is hard to diagnose.
    #[test]
    fn proxy_placeholder_without_links_warns() {
        let text = "ports = ['p']\nstart = ['x', '{to_1}']\nclient = ['y']\n";
        assert!(read(text).unwrap().warning().unwrap().contains("{to_1}"));
        assert_eq!(read(&format!("{text}links = 'p'")).unwrap().warning(), None);
    }
}
