//! Reads a node's settings from `SIXBELLS_*` environment variables.
//!
//! Every error names its variable. No error shows the value of `SIXBELLS_SECRET` unless that is an
//! existing file, because the value may be the secret itself.

use std::{ffi::OsString, fmt::Display, path::PathBuf, time::Duration};

use super::{Node, builder::Builder};
use crate::{
    config::address,
    error::StartError,
    machine::StateMachine,
    types::{ids::NodeId, text::parse_duration},
};

const PREFIX: &str = "SIXBELLS_";

/// The Jaro-Winkler similarity at which an unknown name counts as a misspelling.
const SIMILARITY_MIN: f64 = 0.85;

/// An environment variable, and the format of its value.
#[derive(Clone, Copy)]
struct Variable {
    name: &'static str,
    format: &'static str,
}

const REPLICAS: Variable = Variable::new(
    "SIXBELLS_REPLICAS",
    "the addresses of all replicas, such as a:7001,b:7001,c:7001",
);
const BOOTSTRAP: Variable = Variable::new("SIXBELLS_BOOTSTRAP", "true or false");
const CATCH_PANICS: Variable = Variable::new("SIXBELLS_CATCH_PANICS", "true or false");
const HEAL_INTERVAL: Variable = Variable::new(
    "SIXBELLS_HEAL_INTERVAL",
    "0, or a number with the unit s, m, h or d, such as 24h",
);
const NODE: Variable = Variable::new("SIXBELLS_NODE", "this node's ID, such as 1");
const DATA_DIR: Variable =
    Variable::new("SIXBELLS_DATA_DIR", "this node's data directory, such as data/1");
const PEERS: Variable = Variable::new(
    "SIXBELLS_PEERS",
    "the founders, including this node, such as 1=a:7001,2=b:7001,3=c:7001",
);
const JOIN: Variable = Variable::new("SIXBELLS_JOIN", "members' addresses, such as a:7001,b:7001");
const LISTEN: Variable = Variable::new("SIXBELLS_LISTEN", "host:port, such as 0.0.0.0:7001");
const ADVERTISE: Variable = Variable::new("SIXBELLS_ADVERTISE", "host:port, such as d:7001");
const ADMIN: Variable = Variable::new("SIXBELLS_ADMIN", "host:port, such as 127.0.0.1:9001");
const ADMIN_NAME: Variable =
    Variable::new("SIXBELLS_ADMIN_NAME", "host names, such as a.example.com,b.example.com");
const CLUSTER: Variable = Variable::new("SIXBELLS_CLUSTER", "the cluster's name");
const SECRET: Variable =
    Variable::new("SIXBELLS_SECRET", "the path of a file that holds the cluster secret");
const ALLOW_PLAINTEXT: Variable = Variable::new("SIXBELLS_ALLOW_PLAINTEXT", "true or false");

impl<S: StateMachine> Builder<S> {
    /// Returns a builder with the settings in the environment, such as:
    ///
    /// ```sh
    /// SIXBELLS_DATA_DIR=/data
    /// SIXBELLS_SECRET=/run/secrets/cluster
    /// SIXBELLS_REPLICAS=bank-0.bank:7001,bank-1.bank:7001,bank-2.bank:7001
    /// ```
    ///
    /// That configures a [replica](Node::replica). To choose the ID yourself, set `SIXBELLS_NODE`
    /// and either `SIXBELLS_PEERS` or `SIXBELLS_JOIN` instead of the list.
    ///
    /// `SIXBELLS_BOOTSTRAP`, `_CATCH_PANICS`, `_HEAL_INTERVAL`, `_LISTEN`, `_ADVERTISE`, `_ADMIN`,
    /// `_ADMIN_NAME`, `_CLUSTER`, `_SECRET` and `_ALLOW_PLAINTEXT` set the options of those names.
    /// `SIXBELLS_SECRET` is the path of a file. `SIXBELLS_CLUSTER` may include a shard's suffix, as
    /// in `bank-3-of-8`. An empty variable counts as unset. [`docs/configuration.md`] has the
    /// formats.
    ///
    /// # Errors
    /// [`StartError::Config`] names the variable that is missing or invalid, and its format.
    ///
    /// [`docs/configuration.md`]: https://docs.rs/crate/sixbells/latest/source/docs/configuration.md
    pub fn from_env() -> Result<Self, StartError> {
        for (name, _) in std::env::vars_os() {
            if let Some(known) = name.to_str().and_then(intended_variable) {
                tracing::warn!("ignoring the unknown variable {name:?}. Did you mean {known}?");
            }
        }
        Self::from_variables(&Variables(&|name| std::env::var_os(name)))
    }

    fn from_variables(variables: &Variables<'_>) -> Result<Self, StartError> {
        let builder = match variables.value(REPLICAS) {
            Some(_) => Self::replica_from(variables)?,
            None => Self::explicit_node_from(variables)?,
        };
        let data_dir = variables.path(DATA_DIR).ok_or_else(|| DATA_DIR.error("it is not set"))?;
        let mut builder = builder.data_dir(data_dir);

        if let Some(flag) = variables.string(BOOTSTRAP)? {
            builder = builder.bootstrap(BOOTSTRAP.parse_flag(&flag)?);
        }
        if let Some(flag) = variables.string(CATCH_PANICS)? {
            builder = builder.catch_panics(CATCH_PANICS.parse_flag(&flag)?);
        }
        if let Some(interval) = variables.string(HEAL_INTERVAL)? {
            builder = builder.heal_interval(HEAL_INTERVAL.parse_duration(&interval)?);
        }
        if let Some(addr) = variables.address(LISTEN)? {
            builder = builder.listen(addr);
        }
        if let Some(addr) = variables.address(ADVERTISE)? {
            builder = builder.advertise(addr);
        }
        if let Some(addr) = variables.address(ADMIN)? {
            builder = builder.admin(addr);
        }
        for name in variables.list(ADMIN_NAME)? {
            builder = builder.admin_name(name);
        }
        if let Some(name) = variables.string(CLUSTER)? {
            builder = builder.cluster(name);
            builder.cluster_may_name_shard = true;
        }
        if let Some(flag) = variables.string(ALLOW_PLAINTEXT)? {
            builder = builder.allow_plaintext(ALLOW_PLAINTEXT.parse_flag(&flag)?);
        }
        match variables.path(SECRET) {
            Some(file) => builder.with_secret_file(&file),
            None => Ok(builder),
        }
    }

    fn replica_from(variables: &Variables<'_>) -> Result<Self, StartError> {
        for other in [NODE, PEERS, JOIN] {
            if variables.value(other).is_some() {
                return Err(StartError::Config(format!(
                    "{} replaces {}. Set only one of them. A data directory keeps its node ID",
                    REPLICAS.name, other.name
                )));
            }
        }
        if variables.list(REPLICAS)?.iter().any(|entry| entry.contains('=')) {
            return Err(REPLICAS.error("it has node IDs, but those are assigned"));
        }
        Ok(Node::replica(variables.addresses(REPLICAS)?))
    }

    fn explicit_node_from(variables: &Variables<'_>) -> Result<Self, StartError> {
        let Some(id) = variables.string(NODE)? else {
            return Err(match variables.value(PEERS).or(variables.value(JOIN)) {
                Some(_) => NODE.error("it is not set"),
                None => REPLICAS.error(format!("it is not set, and neither is {}", NODE.name)),
            });
        };
        let id = NODE.parse_id(&id)?;

        let peers = variables.peers()?;
        let seeds = variables.addresses(JOIN)?;
        let listen = variables.address(LISTEN)?;
        let advertise = variables.address(ADVERTISE)?;
        for (other, is_set) in [(JOIN, !seeds.is_empty()), (ADVERTISE, advertise.is_some())] {
            if is_set && !peers.is_empty() {
                return Err(StartError::Config(format!(
                    "{} is for a node that joins a cluster, and {} is for a founder. Set \
                     only one of them",
                    other.name, PEERS.name
                )));
            }
        }
        if listen.is_none() && !seeds.is_empty() {
            return Err(LISTEN.error(format!("it is not set, but {} needs it", JOIN.name)));
        }
        if listen.is_none() && !peers.iter().any(|(peer, _)| *peer == id) {
            return Err(PEERS.error(format!("it does not list node {id}")));
        }

        let builder = Node::builder(id).peers(peers);
        Ok(if seeds.is_empty() { builder } else { builder.join(seeds) })
    }

    #[cfg(feature = "tls")]
    fn with_secret_file(self, file: &std::path::Path) -> Result<Self, StartError> {
        if let Err(error) = file.metadata()
            && error.kind() != std::io::ErrorKind::PermissionDenied
        {
            return Err(SECRET.error(format!("its value is not a file: {error}")));
        }

        // The path may well be right, so give no advice about it.
        let secret = crate::transport::tls::Secret::from_file(file)
            .map_err(|error| StartError::Config(format!("{}: {error}", SECRET.name)))?;
        Ok(self.secret(secret))
    }

    /// Fails, because ignoring the secret would leave the node open to anyone.
    #[cfg(not(feature = "tls"))]
    fn with_secret_file(self, _: &std::path::Path) -> Result<Self, StartError> {
        Err(StartError::Config(format!(
            "{} is set, but this program was built without TLS. Enable the `tls` feature of \
             sixbells, or unset the variable",
            SECRET.name
        )))
    }
}

/// Returns the optional variable that `name` probably misspells. Other unknown names are common,
/// because the CLI and Kubernetes use the same prefix.
fn intended_variable(name: &str) -> Option<&'static str> {
    let optional = [
        BOOTSTRAP,
        CATCH_PANICS,
        HEAL_INTERVAL,
        SECRET,
        ALLOW_PLAINTEXT,
        CLUSTER,
        LISTEN,
        ADVERTISE,
        ADMIN,
        ADMIN_NAME,
    ];
    let known = optional.map(|variable| variable.name);
    if known.contains(&name) {
        return None;
    }

    // The common prefix would make all names look alike.
    let suffix = name.strip_prefix(PREFIX)?;
    let scores = known.map(|known| (strsim::jaro_winkler(suffix, &known[PREFIX.len()..]), known));
    let (similarity, closest) = scores.into_iter().max_by(|a, b| a.0.total_cmp(&b.0))?;
    (similarity >= SIMILARITY_MIN).then_some(closest)
}

impl Variable {
    const fn new(name: &'static str, format: &'static str) -> Self {
        Self { name, format }
    }

    fn error(self, problem: impl Display) -> StartError {
        StartError::Config(format!("{}: {problem}. Set it to {}", self.name, self.format))
    }

    fn parse_id(self, id: &str) -> Result<u64, StartError> {
        id.trim().parse().map_err(|_invalid| self.error(format!("{id:?} is not a node ID")))
    }

    fn parse_flag(self, flag: &str) -> Result<bool, StartError> {
        match flag.to_ascii_lowercase().as_str() {
            "true" | "yes" | "on" | "1" => Ok(true),
            "false" | "no" | "off" | "0" => Ok(false),
            _ => Err(self.error(format!("{flag:?} is not a boolean"))),
        }
    }

    fn parse_duration(self, text: &str) -> Result<Duration, StartError> {
        parse_duration(text).ok_or_else(|| self.error(format!("{text:?} is not a duration")))
    }

    fn parse_address(self, addr: &str) -> Result<String, StartError> {
        address::normalize(addr)
            .map_err(|problem| self.error(format!("the address {addr:?} {problem}")))
    }
}

/// Looks up variables by name. Values are trimmed, because files with CRLF line endings and YAML
/// blocks leave whitespace in them.
struct Variables<'a>(&'a dyn Fn(&str) -> Option<OsString>);

impl Variables<'_> {
    fn value(&self, variable: Variable) -> Option<OsString> {
        let value = self.0(variable.name)?;
        let value = value.into_string().map_or_else(|raw| raw, |value| value.trim().into());
        (!value.is_empty()).then_some(value)
    }

    fn path(&self, variable: Variable) -> Option<PathBuf> {
        self.value(variable).map(PathBuf::from)
    }

    fn string(&self, variable: Variable) -> Result<Option<String>, StartError> {
        let value = self.value(variable).map(OsString::into_string).transpose();
        value.map_err(|_raw| variable.error("it is not valid UTF-8"))
    }

    fn address(&self, variable: Variable) -> Result<Option<String>, StartError> {
        self.string(variable)?.map(|addr| variable.parse_address(&addr)).transpose()
    }

    /// Returns the items of a comma-separated list, which may have a trailing comma.
    fn list(&self, variable: Variable) -> Result<Vec<String>, StartError> {
        let list = self.string(variable)?.unwrap_or_default();
        let items = list.split(',').map(str::trim).filter(|item| !item.is_empty());
        Ok(items.map(str::to_owned).collect())
    }

    fn addresses(&self, variable: Variable) -> Result<Vec<String>, StartError> {
        self.list(variable)?.iter().map(|addr| variable.parse_address(addr)).collect()
    }

    fn peers(&self) -> Result<Vec<(NodeId, String)>, StartError> {
        let mut peers = Vec::new();
        for peer in self.list(PEERS)? {
            let Some((id, addr)) = peer.split_once('=') else {
                return Err(PEERS.error(format!("{peer:?} has no node ID")));
            };
            let id = PEERS.parse_id(id)?;
            if peers.iter().any(|(listed, _)| *listed == id) {
                return Err(PEERS.error(format!("it lists node {id} twice")));
            }
            peers.push((id, PEERS.parse_address(addr)?));
        }
        Ok(peers)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{config::mode::Mode, machine::shard::Grouped, node::setup::NodeSetup};

    #[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
    struct Empty;

    #[crate::state_machine(crate = crate)]
    impl Empty {}

    impl Grouped for Empty {
        type Key = u64;

        fn key(_: &EmptyCommand) -> Option<u64> {
            None
        }

        fn asked(_: &EmptyQuery) -> Option<u64> {
            None
        }
    }

    /// Reads the variables of a valid single node, with `changes`. The names omit `SIXBELLS_`.
    fn read(changes: &[(&str, &str)]) -> Result<Builder<Empty>, StartError> {
        let valid = [("NODE", "1"), ("DATA_DIR", "data/1"), ("PEERS", "1=a:7001")];
        Builder::from_variables(&Variables(&|wanted| {
            let mut all = changes.iter().chain(&valid);
            let (_, value) = all.find(|(name, _)| format!("SIXBELLS_{name}") == wanted)?;
            Some(value.into())
        }))
    }

    fn setup(changes: &[(&str, &str)]) -> NodeSetup {
        read(changes).unwrap().into_parts(Mode::Strong).unwrap().0.validated().unwrap()
    }

    #[test]
    fn founder_ignores_whitespace_and_empty_variables() {
        let setup = setup(&[
            ("NODE", "2\r"),
            ("DATA_DIR", " my data/2\n"),
            ("PEERS", "1=a:7001, 2 = [::1]:7002,\n"),
            ("JOIN", ""),
            ("SECRET", " "),
            ("CLUSTER", ""),
        ]);

        assert_eq!((setup.id, setup.data_dir), (2, std::path::absolute("my data/2").ok()));
        assert_eq!(setup.peers, [(1, "a:7001".into()), (2, "[::1]:7002".into())].into());
        assert_eq!((setup.seeds, setup.cluster.as_str()), (None, "sixbells"));
    }

    #[test]
    fn joining_node_gets_every_setting() {
        let setup = setup(&[
            ("PEERS", ""),
            ("JOIN", "a:7001,b:7001"),
            ("LISTEN", "0.0.0.0:7001"),
            ("ADVERTISE", "d:7001"),
            ("ADMIN", "127.0.0.1:9001"),
            ("ADMIN_NAME", "d.example.com, d"),
            ("CLUSTER", "bank"),
        ]);

        assert_eq!(setup.seeds.unwrap(), ["a:7001", "b:7001"]);
        assert_eq!(setup.listen.unwrap(), "0.0.0.0:7001");
        assert_eq!(setup.advertise.unwrap(), "d:7001");
        assert_eq!(setup.admin_addr.unwrap(), "127.0.0.1:9001");
        assert_eq!(setup.admin_host_names, ["d.example.com", "d"]);
        assert_eq!(setup.cluster, "bank");
    }

    #[test]
    fn only_a_true_value_allows_plaintext() {
        for (value, expected) in [("true", true), ("false", false), ("", false), (" ", false)] {
            assert_eq!(setup(&[("ALLOW_PLAINTEXT", value)]).allows_plaintext, expected, "{value}");
        }
    }

    #[test]
    fn misspelled_variable_is_recognized() {
        for (name, intended) in [
            ("SIXBELLS_BOOSTRAP", BOOTSTRAP),
            ("SIXBELLS_BOTSTRAP", BOOTSTRAP),
            ("SIXBELLS_ADMIN_NAMES", ADMIN_NAME),
            ("SIXBELLS_SECRET_FILE", SECRET),
            ("SIXBELLS_HEAL", HEAL_INTERVAL),
        ] {
            assert_eq!(intended_variable(name), Some(intended.name), "{name}");
        }

        for suffix in ["ADMIN_NAME", "SERVICE_HOST", "AT", "LOG", "RECOVER", "SEED", ""] {
            assert_eq!(intended_variable(&format!("SIXBELLS_{suffix}")), None, "{suffix}");
        }
        assert_eq!(intended_variable("SECRET"), None);
    }

    #[test]
    fn replica_finds_its_entry() {
        let setup = setup(&[
            ("NODE", ""),
            ("PEERS", ""),
            ("REPLICAS", "a:7001, b:7002,\r\n"),
            ("ADVERTISE", "B.:7002"),
            ("BOOTSTRAP", "False"),
            ("HEAL_INTERVAL", "2h"),
            ("CATCH_PANICS", "1"),
        ]);

        assert_eq!(setup.catches_panics, Some(true));
        assert_eq!((setup.id, setup.may_bootstrap), (2, Some(false)));
        assert_eq!(setup.advertised_addr().unwrap(), "b:7002");
        assert_eq!(setup.listen.unwrap(), "0.0.0.0:7002");
        assert_eq!(setup.replica.unwrap().heal_interval, Duration::from_hours(2));
    }

    #[test]
    fn errors_in_the_list_of_replicas_name_the_cause() {
        for (list, own, mode, expected) in [
            ("1=a:1", "a:1", Mode::Strong, "has node IDs"),
            (",", "a:1", Mode::Strong, "has 0 entries"),
            ("a:1,A:1", "a:1", Mode::Strong, "listed twice"),
            ("a:1,0.0.0.0:1", "a:1", Mode::Strong, "cannot connect"),
            ("a:1", "b:1", Mode::Strong, "is not in a:1"),
            ("no-such-host:1", "", Mode::Strong, "does not identify one entry"),
            ("a:1", "a:1", Mode::Eventual, "not supported in eventual mode"),
        ] {
            let builder =
                read(&[("NODE", ""), ("PEERS", ""), ("REPLICAS", list), ("ADVERTISE", own)]);
            let error = builder.and_then(|it| it.into_parts(mode)).err().unwrap().to_string();
            assert!(error.contains("SIXBELLS_REPLICAS") && error.contains(expected), "{error}");
        }
    }

    #[test]
    fn errors_name_the_variable_and_its_format() {
        for (name, value, expected) in [
            ("NODE", "", "not set. Set it to this node's ID"),
            ("NODE", "bank-1", "\"bank-1\" is not a node ID"),
            ("DATA_DIR", "", "not set"),
            ("PEERS", "", "such as 1=a:7001,"),
            ("PEERS", "2=b:7001", "does not list node 1"),
            ("PEERS", "a:7001", "has no node ID"),
            ("PEERS", "1=a", "has no port"),
            ("PEERS", "1=a:7001,1=b:7001", "node 1 twice"),
            ("JOIN", "b:7001", "Set only one"),
            ("JOIN", "http://b:7001", "is a URL"),
            ("ADVERTISE", "a:7001", "Set only one"),
            ("LISTEN", "7001", "has no host"),
            ("ADMIN", "localhost", "has no port"),
            ("REPLICAS", "a:7001", "Set only one"),
            ("BOOTSTRAP", "never", "true or false"),
            ("ALLOW_PLAINTEXT", "mesh", "true or false"),
            ("HEAL_INTERVAL", "24", "such as 24h"),
        ] {
            let error = read(&[(name, value)]).unwrap_err().to_string();
            assert!(error.contains(&format!("SIXBELLS_{name}")), "{error}");
            assert!(error.contains(expected), "{error}");
        }

        let error = read(&[("PEERS", ""), ("JOIN", "b:7001")]).unwrap_err().to_string();
        assert!(error.contains("SIXBELLS_LISTEN: it is not set"), "{error}");
    }

    #[test]
    fn secret_that_cannot_be_used_is_an_error_that_hides_its_value() {
        let error = read(&[("SECRET", "hunter2")]).unwrap_err().to_string();

        let expected = if cfg!(feature = "tls") { "is not a file" } else { "`tls` feature" };
        assert!(error.contains("SIXBELLS_SECRET") && error.contains(expected), "{error}");
        assert!(!error.contains("hunter2"), "{error}");
    }

    /// Tests may run as root, who can read every file, so this one is empty instead.
    #[cfg(feature = "tls")]
    #[test]
    fn unusable_secret_file_gets_no_advice_about_its_path() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let error = read(&[("SECRET", file.path().to_str().unwrap())]).unwrap_err().to_string();
        assert!(error.contains("SIXBELLS_SECRET") && !error.contains("Set it to"), "{error}");
    }

    #[cfg(feature = "tls")]
    #[test]
    fn secret_is_read_from_its_file() {
        use std::io::Write;

        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(crate::Secret::generate().to_text().as_bytes()).unwrap();

        assert!(setup(&[("SECRET", file.path().to_str().unwrap())]).encryption.is_some());
    }

    #[test]
    fn cluster_name_may_include_the_shard_suffix() {
        let shard_3_of = |name| {
            let builder = read(&[("CLUSTER", name)]).unwrap().group(3, 8);
            builder.into_parts(Mode::Strong).map(|(setup, _)| setup.cluster)
        };

        assert_eq!(shard_3_of("bank").unwrap(), "bank-3-of-8");
        assert_eq!(shard_3_of("bank-3-of-8").unwrap(), "bank-3-of-8");
        let error = shard_3_of("bank-2-of-8").unwrap_err().to_string();
        assert!(error.contains("SIXBELLS_CLUSTER"), "{error}");
    }
}
