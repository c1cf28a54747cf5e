//! Validates a node's settings before it uses the real disk and network.
//!
//! The checks perform no I/O, not even DNS lookups, so an invalid configuration has no side
//! effects. `Config::check` validates the limits and timeouts.

use super::setup::NodeSetup;
use crate::{config::address, error::StartError};

/// Maximum length of a cluster name, which must fit in the identity file and the handshake.
const CLUSTER_BYTES_MAX: usize = 4_000;

impl NodeSetup {
    /// Validates the settings and normalizes every address.
    ///
    /// # Errors
    /// [`StartError::Config`] names the setting and its value, and says what to change.
    pub(crate) fn validated(mut self) -> Result<Self, StartError> {
        self.config.check()?;
        self.check_data_dir_and_cluster_name()?;
        self.normalize_and_check_addresses().map_err(StartError::Config)?;
        Ok(self)
    }

    /// Checks that the peers include this node. Eventual mode requires this even of a joining node,
    /// because a new node starts with `peers` as its membership.
    pub(crate) fn check_self_in_peers(&self) -> Result<(), StartError> {
        if self.peers.contains_key(&self.id) {
            return Ok(());
        }
        let missing = format!("peers: node {} (this node) is missing; add it to the list", self.id);
        Err(StartError::Config(missing))
    }

    /// Rejects an empty data directory path and an overlong cluster name.
    fn check_data_dir_and_cluster_name(&self) -> Result<(), StartError> {
        if self.data_dir.as_ref().is_some_and(|dir| dir.as_os_str().is_empty()) {
            let message =
                "data_dir is empty; give this node a directory of its own, such as data/1";
            return Err(StartError::Config(message.to_owned()));
        }
        match self.cluster.len() {
            0..=CLUSTER_BYTES_MAX => Ok(()),
            bytes => Err(StartError::Config(format!(
                "cluster: the name is {bytes} bytes long; it must be at most {CLUSTER_BYTES_MAX}"
            ))),
        }
    }

    /// Normalizes every address in place, and rejects those that peers could not connect to.
    fn normalize_and_check_addresses(&mut self) -> Result<(), String> {
        // Normalizes `addr` in place, and returns its port.
        let normalize = |setting: &str, addr: &mut String| -> Result<u16, String> {
            let address = address::normalize(addr);
            *addr =
                address.map_err(|reason| format!("{setting}: the address {addr:?} {reason}"))?;
            Ok(address::port(addr).unwrap_or(0))
        };

        let node_id = self.id;
        let is_single_node = self.peers.keys().all(|peer| *peer == self.id);
        let port_zero_error = "has port 0, which selects any free port; use a fixed port so that the other members \
             can connect";
        for (peer, addr) in &mut self.peers {
            let port = normalize(&format!("peers: node {peer}"), addr)?;
            if port == 0 && !(is_single_node && *peer == node_id) {
                return Err(format!("peers: node {peer}: the address {addr:?} {port_zero_error}"));
            }
        }

        if let Some(addr) = &mut self.admin_addr {
            normalize("admin", addr)?;
        }
        if let Some(addr) = &mut self.listen
            && normalize("listen", addr)? == 0
            && !is_single_node
        {
            return Err(format!("listen: the address {addr:?} {port_zero_error}"));
        }

        for addr in self.seeds.iter_mut().flatten() {
            normalize("join", addr)?;
        }
        if let Some(addr) = &mut self.advertise {
            normalize("advertise", addr)?;
        }
        for (peer, addr) in &mut self.routes {
            if normalize(&format!("route to node {peer}"), addr)? == 0 {
                return Err(format!(
                    "route to node {peer}: the address {addr:?} has port 0; choose a real port"
                ));
            }
        }

        self.check_unique_addresses()
    }

    /// Checks that this node dials a different address for each member. A route overrides a
    /// member's address in `peers`, so members behind a proxy may share an advertised address.
    fn check_unique_addresses(&self) -> Result<(), String> {
        let effective_addr = |peer: &u64| match self.routes.get(peer) {
            Some(route) if *peer != self.id => route,
            _ => &self.peers[peer],
        };
        let mut seen = Vec::new();
        for peer in self.peers.keys() {
            if let Some(other) = seen
                .iter()
                .find(|other| address::are_equivalent(effective_addr(other), effective_addr(peer)))
            {
                return Err(format!(
                    "peers: nodes {other} and {peer} have the same address, {}; give each its own \
                     address",
                    effective_addr(peer)
                ));
            }
            seen.push(*peer);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, time::Duration};

    use super::*;
    use crate::config::Config;

    const ADDRS: [&str; 3] = ["127.0.0.1:7001", "127.0.0.1:7002", "127.0.0.1:7003"];

    fn setup(addrs: &[&str]) -> NodeSetup {
        NodeSetup {
            preferred_leader: None,
            id: 1,
            cluster: "sixbells".into(),
            has_cluster_name: false,
            data_dir: Some("data/1".into()),
            peers: (1..).zip(addrs.iter().map(ToString::to_string)).collect(),
            listen: None,
            routes: BTreeMap::new(),
            config: Config::default(),
            log_engine: None,
            restore_from: None,
            force_recovery: crate::strong::ForceRecovery::default(),
            skip_command: None,
            replay: Default::default(),
            encryption: None,
            allows_plaintext: false,
            admin_addr: None,
            admin_host_names: Vec::new(),
            repaired_corruption: None,
            has_custom_environment: false,
            is_local: true,
            seeds: None,
            advertise: None,
            replica: None,
            may_bootstrap: None,
            catches_panics: None,
        }
    }

    fn config_error(setup: NodeSetup) -> String {
        match setup.validated() {
            Err(StartError::Config(message)) => message,
            other => panic!("{other:?}"),
        }
    }

    /// Settings that would prevent elections or connections must fail at startup.
    #[test]
    fn invalid_settings_are_rejected_by_name() {
        let [one, two, three] = ADDRS;
        for (addrs, expected) in [
            ([one, "127.0.0.1", three], ["peers: node 2", "has no port"]),
            ([one, "", three], ["peers: node 2", "is empty"]),
            ([one, two, "127.0.0.1:70000"], ["peers: node 3", "70000"]),
            (["127.0.0.1:0", two, three], ["peers: node 1", "port 0"]),
            ([one, "127.0.0.1:0", three], ["peers: node 2", "port 0"]),
            ([one, two, " 127.0.0.1:7002"], ["nodes 2 and 3", two]),
        ] {
            let message = config_error(setup(&addrs));
            assert!(expected.iter().all(|part| message.contains(part)), "{message}");
        }
        let limits = |config| NodeSetup { config, ..setup(&ADDRS) };
        let message = config_error(limits(Config { connections_max: 0, ..Config::default() }));
        assert!(message.contains("connections_max"), "{message}");
        let append_timeout = Duration::from_micros(1);
        let message = config_error(limits(Config { append_timeout, ..Config::default() }));
        assert!(message.contains("append_timeout"), "{message}");
        let message = config_error(NodeSetup { data_dir: Some("".into()), ..setup(&ADDRS) });
        assert!(message.contains("data_dir"), "{message}");
        let message = config_error(NodeSetup { listen: Some("7001".into()), ..setup(&ADDRS) });
        assert!(message.contains("listen"), "{message}");
        let routes = BTreeMap::from([(2, three.to_owned())]);
        assert!(config_error(NodeSetup { routes, ..setup(&ADDRS) }).contains("nodes 2 and 3"));
        let message = config_error(NodeSetup { cluster: "c".repeat(5_000), ..setup(&ADDRS) });
        assert!(message.contains("cluster"), "{message}");
    }

    #[test]
    fn unusual_valid_settings_are_accepted() {
        let alone = setup(&["127.0.0.1:0"]).validated().unwrap();
        assert_eq!(alone.peers[&1], "127.0.0.1:0", "alone, on any free port");
        let joining = NodeSetup { listen: Some("0.0.0.0:0".into()), ..setup(&[]) };
        joining.validated().unwrap();
        let config = Config { connections_max: 1, ..Config::default() };
        NodeSetup { config, ..setup(&ADDRS) }.validated().unwrap();
        let proxied = ["proxy:7000", "proxy:7000", "proxy:7000"];
        let routes = BTreeMap::from([(2, ADDRS[1].to_owned()), (3, ADDRS[2].to_owned())]);
        let proxied = NodeSetup { routes, listen: Some(ADDRS[0].into()), ..setup(&proxied) };
        proxied.validated().unwrap();
        let spaces =
            setup(&[" 127.0.0.1:7001 ", "[0::1]:7002", "node-3.:7003"]).validated().unwrap();
        assert_eq!(
            spaces.peers.into_values().collect::<Vec<_>>(),
            [ADDRS[0], "[::1]:7002", "node-3.:7003"]
        );
    }
}
