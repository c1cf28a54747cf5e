//! The active rustls configurations, and the mapping from a peer's certificate to its identity.
//!
//! [`TlsConfigs`] is built from certificates and CAs, whether they come from files or from a
//! secret.
//!
//! Invariants
//! - Both sides use the standard rustls verifiers.
//! - The crypto provider is chosen explicitly, because the process default may differ or be unset.
//! - Session resumption is off: connections are long-lived, and a session must not outlive a
//!   secret.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use aws_lc_rs::digest::{SHA256, digest};
use tokio_rustls::rustls::{
    ClientConfig, RootCertStore, ServerConfig,
    client::{Resumption, WebPkiServerVerifier, danger::ServerCertVerifier},
    crypto::{
        CryptoProvider,
        aws_lc_rs::{default_provider, kx_group},
    },
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime},
    server::{WebPkiClientVerifier, danger::ClientCertVerifier},
    sign::CertifiedKey,
    version::TLS13,
};

use super::{
    access::AccessList,
    errors::{self, TlsConfigError, TrustModel},
    validity::Validity,
};
use crate::{
    runtime::{Runtime, TokioRuntime},
    transport::{
        Rights,
        encryption::{MemberScope, PeerIdentity},
    },
};

/// A leaf certificate, followed by its intermediates.
pub(super) type CertChain = Vec<CertificateDer<'static>>;

/// The kind of peer for which a CA issues certificates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CaRole {
    Member,
    Client(Rights),
    /// An operator-supplied CA, which issues for both members and clients. The names in a
    /// certificate distinguish them.
    External,
}

/// The [fingerprints](crate::status::tls::TlsStatus) of an endpoint's secrets or CAs.
#[derive(Clone, Debug, Default)]
pub(super) struct Fingerprints {
    pub(super) presented: Option<String>,
    pub(super) trusted: BTreeSet<String>,
}

/// Returns the fingerprint of a CA's public key.
pub(super) fn fingerprint(public: &[u8]) -> String {
    hex::encode(&digest(&SHA256, public).as_ref()[..4])
}

/// An endpoint's own certificate, and the CAs that it trusts.
pub(super) struct TlsConfigs {
    pub(super) client: Arc<ClientConfig>,
    /// `None` with a client credential, which cannot accept connections.
    pub(super) server: Option<Arc<ServerConfig>>,
    /// The name in all certificates derived from a secret. `None` with operator-supplied
    /// certificates, which are verified against the host name. This field therefore also tells
    /// which of the two trust models is in use.
    pub(super) server_name: Option<&'static str>,
    /// One verifier per CA role. The one that accepts an inbound certificate determines its role.
    client_verifiers: Vec<(CaRole, Arc<dyn ClientCertVerifier>)>,
    server_verifier: Arc<WebPkiServerVerifier>,
    /// The chain that this endpoint presents.
    local_chain: CertChain,
    pub(super) fingerprints: Fingerprints,
}

impl TlsConfigs {
    /// `outbound_trust` holds the CAs for outbound connections, and `inbound_roots` those for
    /// inbound ones. If `inbound_roots` is empty, this endpoint accepts no connections.
    pub(super) fn new(
        (mut chain, key): (CertChain, PrivateKeyDer<'static>),
        outbound_trust: RootCertStore,
        inbound_roots: Vec<(CaRole, RootCertStore)>,
        server_name: Option<&'static str>,
    ) -> Result<Self, TlsConfigError> {
        let signer = provider().key_provider.load_private_key(key.clone_key());
        let signer = signer.map_err(|_unknown| TlsConfigError::InvalidKey)?;
        // rustls needs the leaf first, but a file may list the chain in any order.
        let matches_key = |cert: &CertificateDer<'static>| {
            CertifiedKey::new(vec![cert.clone()], signer.clone()).keys_match().is_ok()
        };
        if let Some(leaf_index) = chain.iter().position(matches_key) {
            chain[..=leaf_index].rotate_right(1);
        }

        let verifier = |roots: RootCertStore| {
            let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider());
            verifier.build().map_err(|error| TlsConfigError::Certificate(error.to_string()))
        };
        let server_verifier =
            WebPkiServerVerifier::builder_with_provider(Arc::new(outbound_trust), provider());
        let server_verifier = server_verifier
            .build()
            .map_err(|error| TlsConfigError::Certificate(error.to_string()))?;
        let mut client = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])?
            .with_webpki_verifier(server_verifier.clone())
            .with_client_auth_cert(chain.clone(), key.clone_key())?;
        let local_chain = chain.clone();
        client.resumption = Resumption::disabled();

        let mut all_inbound_roots = RootCertStore::empty();
        for (_, roots) in &inbound_roots {
            all_inbound_roots.roots.extend(roots.roots.iter().cloned());
        }
        let server = if inbound_roots.is_empty() {
            None
        } else {
            let mut server = ServerConfig::builder_with_provider(provider())
                .with_protocol_versions(&[&TLS13])?
                .with_client_cert_verifier(verifier(all_inbound_roots)?)
                .with_single_cert(chain, key)?;
            server.send_tls13_tickets = 0;
            Some(Arc::new(server))
        };

        let client_verifiers = inbound_roots
            .into_iter()
            .map(|(role, roots)| Ok::<_, TlsConfigError>((role, verifier(roots)?)));
        let client_verifiers = client_verifiers.collect::<Result<_, _>>()?;
        Ok(Self {
            client: Arc::new(client),
            server,
            server_name,
            client_verifiers,
            server_verifier,
            local_chain,
            fingerprints: Fingerprints::default(),
        })
    }

    /// Whether this endpoint's certificate chains up to `root`.
    pub(super) fn is_issued_by(&self, root: &CertificateDer<'static>) -> bool {
        let [leaf, intermediates @ ..] = &self.local_chain[..] else { return false };
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates([root.clone()]);

        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider());
        verifier.build().is_ok_and(|it| it.verify_client_cert(leaf, intermediates, now()).is_ok())
    }

    /// Checks that peers will accept this endpoint as the member `name`.
    pub(super) fn check_member(&self, name: &str) -> Result<(), String> {
        if self.server.is_none() {
            return Err("a node needs the cluster's secret, but this is a client credential".into());
        }
        if self.server_name.is_some() {
            // A certificate derived from the secret is valid for every member.
            return Ok(());
        }
        let names = dns_names(self.local_chain.first().ok_or("there is no certificate")?)?;
        if !names.iter().any(|cert_name| cert_name == name) {
            let names = if names.is_empty() { "none".into() } else { names.join(", ") };
            return Err(format!(
                "this node's certificate needs the DNS name {name}, but its names are: {names}. \
                 Add the name as a subjectAltName; a wildcard or a common name is not accepted"
            ));
        }
        // Run the checks that peers will run, so that a bad certificate fails early.
        let unusable = |reason| format!("this node's own certificate cannot be used: {reason}");
        let name = ServerName::try_from(name).map_err(|error| error.to_string())?;
        self.verify_server(&self.local_chain, &name).map_err(unusable)?;
        self.verify_client(&self.local_chain, &AccessList::default()).map(drop).map_err(unusable)
    }

    /// Returns whether trust is based on a shared secret or on a CA.
    pub(super) fn trust_model(&self) -> TrustModel {
        if self.server_name.is_some() { TrustModel::Secret } else { TrustModel::Authority }
    }

    /// Returns whether peers that connect to `host` would reject this node's certificate.
    pub(super) fn lacks_host(&self, host: &str) -> bool {
        // With a shared secret, peers verify the fixed `server_name` instead of the host.
        let name = ServerName::try_from(host).ok().filter(|_| self.server_name.is_none());
        name.is_some_and(|name| self.verify_server(&self.local_chain, &name).is_err())
    }

    /// Returns the validity periods in this endpoint's chain, earliest end first. A chain that is
    /// derived from a secret has none, because it never expires.
    pub(super) fn validity(&self) -> Vec<Validity> {
        let (None, [leaf, intermediates @ ..]) = (self.server_name, &self.local_chain[..]) else {
            return Vec::new();
        };
        let is_valid_at = |at: Duration| {
            let at = UnixTime::since_unix_epoch(at);
            self.client_verifiers
                .iter()
                .any(|(_, verifier)| verifier.verify_client_cert(leaf, intermediates, at).is_ok())
        };

        let mut periods = Vec::from_iter(Validity::of_leaf(leaf));
        periods.extend(intermediates.iter().filter_map(Validity::of_intermediate));
        periods.sort_by_key(|period| period.end);

        // The chain does not need a certificate that it outlives, such as a superseded intermediate.
        let chain_end = periods.iter().map(|period| period.end).rfind(|end| is_valid_at(*end));
        periods.retain(|period| period.end >= chain_end.unwrap_or_default());
        periods
    }

    /// Returns "has expired" or "is not valid yet" if that applies to this endpoint's certificate.
    pub(super) fn validity_problem(&self) -> Option<&'static str> {
        let [leaf, intermediates @ ..] = &self.local_chain[..] else { return None };
        // Any name works, because rustls checks the validity period before the name.
        let name = ServerName::try_from("anybody").ok()?;
        let verified =
            self.server_verifier.verify_server_cert(leaf, intermediates, &name, &[], now());
        verified.err().as_ref().and_then(errors::validity_problem)
    }

    /// Returns the identity and rights of an inbound peer. The handshake has already proven that
    /// the peer holds the key of a trusted certificate.
    pub(super) fn verify_client(
        &self,
        chain: &CertChain,
        access: &AccessList,
    ) -> Result<PeerIdentity, String> {
        let [leaf, intermediates @ ..] = &chain[..] else {
            return Err(errors::NO_CERTIFICATE.into());
        };
        let mut reason = String::new();
        for (role, verifier) in &self.client_verifiers {
            match verifier.verify_client_cert(leaf, intermediates, now()) {
                Ok(_) => return peer_identity(*role, leaf, access),
                Err(error) => reason = errors::explain_verification(&error, self.trust_model()),
            }
        }
        Err(reason)
    }

    /// Returns the identity of an outbound peer whose certificate has been verified.
    pub(super) fn server_identity(
        &self,
        chain: &CertChain,
        access: &AccessList,
    ) -> Result<PeerIdentity, String> {
        let leaf = chain.first().ok_or(errors::NO_CERTIFICATE)?;
        let role = if self.server_name.is_some() { CaRole::Member } else { CaRole::External };
        peer_identity(role, leaf, access)
    }

    /// Verifies an outbound peer's certificate for the server name `name`.
    pub(super) fn verify_server(
        &self,
        chain: &CertChain,
        name: &ServerName<'_>,
    ) -> Result<(), String> {
        let [leaf, intermediates @ ..] = &chain[..] else {
            return Err(errors::NO_CERTIFICATE.into());
        };
        let verified =
            self.server_verifier.verify_server_cert(leaf, intermediates, name, &[], now());
        verified.map(drop).map_err(|error| errors::explain_verification(&error, self.trust_model()))
    }
}

fn now() -> UnixTime {
    UnixTime::since_unix_epoch(TokioRuntime::wall())
}

/// Derives a peer's identity and rights from the role of its CA and the names in its certificate.
fn peer_identity(
    role: CaRole,
    leaf: &CertificateDer<'_>,
    access: &AccessList,
) -> Result<PeerIdentity, String> {
    let (member_scope, rights, name) = match role {
        CaRole::Member => (MemberScope::All, Some(Rights::Administer), None),
        CaRole::Client(rights) => (MemberScope::None, Some(rights), None),
        CaRole::External => {
            let names = dns_names(leaf)?;
            let first_name = names.first().cloned();
            if let denied_name @ Some(_) = access.find_denied(&names) {
                return Ok(PeerIdentity {
                    member_scope: MemberScope::None,
                    rights: None,
                    name: first_name,
                    denied_name,
                });
            }
            let rights = access.rights(first_name.as_deref());
            (MemberScope::Named(names), rights, first_name)
        }
    };
    Ok(PeerIdentity { member_scope, rights, name, denied_name: None })
}

/// The DNS names in a certificate.
fn dns_names(leaf: &CertificateDer<'_>) -> Result<Vec<String>, String> {
    let leaf = webpki::EndEntityCert::try_from(leaf).map_err(|error| error.to_string())?;
    Ok(leaf.valid_dns_names().map(str::to_ascii_lowercase).collect())
}

/// Prefers a post-quantum key exchange, to protect recorded traffic. Uses the default ciphers.
fn provider() -> Arc<CryptoProvider> {
    let kx_groups = vec![kx_group::X25519MLKEM768, kx_group::X25519];
    Arc::new(CryptoProvider { kx_groups, ..default_provider() })
}
