//! Mutual TLS between nodes, and between clients and nodes.
//!
//! [`Tls`] defines which certificate an endpoint presents and which certificate authorities (CAs)
//! it trusts. `secret` derives both from a shared secret, and `files` loads them from PEM files.
//! rustls does all verification. Data on disk is not encrypted.
//!
//! Invariants
//! - Only TLS 1.3 is used, and both sides present a certificate.
//! - A name on the deny list (`Tls::refuse`) is rejected on inbound and outbound connections, for
//!   clients and members.
//! - A peer's rights follow from the CA that signed its certificate, or from the names in it.
//! - Files are reloaded at run time. If they are invalid, the previous configuration stays in use
//!   and the node warns.
//! - A connection is closed once the peer's certificate is no longer trusted.
//! - An access rule that would be ignored is an error. Allowing plaintext raises a warning for as
//!   long as it is set.

mod access;
mod authority;
mod configs;
mod errors;
mod files;
#[cfg(any(test, feature = "plant"))]
pub(crate) mod fuzz;
mod secret;
#[cfg(test)]
mod tests;
mod validity;

use std::{fmt, io, path::PathBuf, sync::Arc, time::Duration};

use tokio::{io::split, net::TcpStream};
use tokio_rustls::{
    TlsAcceptor, TlsConnector,
    rustls::pki_types::{CertificateDer, ServerName},
};

use self::{
    access::{AccessList, Others},
    configs::{CertChain, Fingerprints, TlsConfigs},
    errors::TrustModel,
    validity::Validity,
};
use super::{
    Rights,
    encryption::{Encryption, PeerStream, ReadHalf, StreamHalves, WriteHalf},
};
use crate::{
    config::absolute_path,
    config::address::host,
    error::{CodedError, ErrorCode, StartError},
    runtime::{
        AsyncRuntime, BoxFuture, Instant as _, Runtime, TokioRuntime,
        sync::{Mutex, MutexGuard},
    },
    status::tls::TlsStatus,
    telemetry::metric,
};

pub use self::secret::Secret;

/// How often files are reloaded, and open connections are checked against a new configuration.
const RELOAD_INTERVAL: Duration = Duration::from_millis(if cfg!(test) { 50 } else { 5_000 });

/// How often an open connection is verified if no file has changed, to detect expiry.
const REVERIFY_INTERVAL: Duration = Duration::from_mins(1);

type Instant = <TokioRuntime as AsyncRuntime>::Instant;

/// Mutual TLS (mTLS) and access control, based on a shared [`Secret`] or on your own certificates.
///
/// See [`docs/security.md`] for both setups, and for rotating a secret without downtime.
///
/// ```no_run
/// # use sixbells::{Node, Rights, StateMachine, Tls};
/// # fn configure<S: StateMachine>() {
/// let tls = Tls::files("tls.crt", "tls.key", "ca.crt")
///     .grant("ops.example", Rights::Administer)
///     .only_granted();
/// let builder = Node::<S>::builder(1).cluster("bank").tls(tls);
/// # }
/// ```
///
/// [`docs/security.md`]: https://docs.rs/crate/sixbells/latest/source/docs/security.md
#[doc(alias = "mTLS")]
#[derive(Clone, Debug)]
pub struct Tls {
    source: CredentialSource,
    /// Whether plaintext connections are allowed too.
    allow_plaintext: bool,
    access: AccessList,
    /// Unused, except in the copy that [`Encryption::open_endpoint`] makes for one node or client.
    state: Arc<Mutex<TlsState>>,
}

#[derive(Clone, Debug)]
enum CredentialSource {
    Secret(Secret),
    Files { certificate: PathBuf, key: PathBuf, authority: PathBuf },
}

/// The active configuration, and the state of reloading.
#[derive(Default)]
struct TlsState {
    configs: Option<Arc<TlsConfigs>>,
    /// The file contents from which `configs` was built, to detect changes.
    contents: Vec<Vec<u8>>,
    last_reload: Option<Instant>,
    /// When the trusted secrets or CAs last changed.
    trust_changed_at: Option<Instant>,
    is_replica: bool,
    /// Why the last reload failed, if it did.
    reload_error: Option<String>,
    /// The validity periods of the active certificate and its intermediates, earliest end first.
    validity: Vec<Validity>,
    /// The name that a node needs in its certificate; `None` for a client.
    member_name: Option<String>,
    /// The host at which peers reach this node, if known.
    host: Option<String>,
    /// Whether any certificate so far covered `host`. If none did, peers probably use another name,
    /// so the mismatch is only logged and not reported in the status.
    ever_covered_host: bool,
    /// Whether the active certificate does not cover `host`.
    lacks_host: bool,
}

impl TlsState {
    fn time_until_reload(&self) -> Duration {
        self.last_reload.map_or(Duration::ZERO, |at| RELOAD_INTERVAL.saturating_sub(at.elapsed()))
    }

    /// Updates the expiry metric and the host warning for a newly activated certificate.
    fn on_certificate_loaded(&mut self, source: &CredentialSource) {
        let is_node = self.member_name.is_some();
        if is_node && let Some(validity) = self.validity.first() {
            metric::CERTIFICATE_EXPIRY.set(validity.end.as_secs_f64());
        }
        // Only a warning, because peers may reach the node under another name.
        if let Some((configs, host)) = self.configs.as_ref().zip(self.host.as_ref()) {
            self.lacks_host = configs.lacks_host(host);
            self.ever_covered_host |= !self.lacks_host;
        }
        self.host_warning(source).inspect(|warning| tracing::warn!("{warning}"));
    }

    fn host_warning(&self, source: &CredentialSource) -> Option<String> {
        let host = self.host.as_ref().filter(|_| self.lacks_host)?;
        Some(format!(
            "{source} does not cover this node's host {host}, so new connections to that address \
             will fail. Reissue the certificate with that host as a subjectAltName"
        ))
    }
}

impl fmt::Debug for TlsState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TlsState").field("open", &self.configs.is_some()).finish_non_exhaustive()
    }
}

impl From<Secret> for Tls {
    fn from(secret: Secret) -> Self {
        Self::new(CredentialSource::Secret(secret))
    }
}

impl Tls {
    fn new(source: CredentialSource) -> Self {
        Self {
            source,
            allow_plaintext: false,
            access: AccessList::default(),
            state: Arc::default(),
        }
    }

    /// Uses your own certificates, from PEM files such as cert-manager, Vault and step-ca write.
    ///
    /// `certificate` holds this node's or client's certificate and any intermediates, `key` its
    /// private key, and `authority` the trusted CA certificates. The files are reloaded when they
    /// change. This call resolves relative paths.
    ///
    /// A node's certificate needs two names: the host of its address, and `node-ID.CLUSTER`, such
    /// as `node-3.bank`. Any other certificate belongs to a client, which is identified by its
    /// first DNS name. A CA with name constraints must permit the nodes' names.
    ///
    /// When a certificate expires, its connections are closed within about a minute.
    ///
    /// A CA often signs for other services too. A node therefore starts only if it names its
    /// [cluster](crate::Builder::cluster), and calls [`only_granted`](Self::only_granted) or
    /// [`grant_others`](Self::grant_others).
    pub fn files(
        certificate: impl Into<PathBuf>,
        key: impl Into<PathBuf>,
        authority: impl Into<PathBuf>,
    ) -> Self {
        Self::new(CredentialSource::Files {
            certificate: absolute_path(certificate.into()),
            key: absolute_path(key.into()),
            authority: absolute_path(authority.into()),
        })
    }

    /// Sets the rights of the client whose certificate has `name` as its first DNS name.
    ///
    /// Case and a trailing dot are ignored. A wildcard such as `*.shop.example` is a literal name,
    /// not a pattern. A grant for any other name in the certificate does not match.
    ///
    /// Conflicting grants for one name are a startup error. So is a grant with a [`Secret`], where
    /// the credential determines the rights.
    pub fn grant(mut self, name: impl Into<String>, rights: Rights) -> Self {
        self.access.grant(&name.into(), rights);
        self
    }

    /// Rejects every client and member whose certificate contains the DNS name `name`.
    ///
    /// This applies to inbound and outbound connections. It overrides [`grant`](Self::grant)
    /// regardless of the order of the calls, and compares names in the same way.
    ///
    /// Set it on every node, with a rolling restart. If it names a member, such as `node-3.bank`,
    /// set it on the clients too. Copy the name from the certificate: a replica that has healed as
    /// node 103 is still `node-3.bank`. It is an error with a [`Secret`].
    ///
    /// Revoke a client with this method, and not only by removing its grant, because
    /// `sixbells why` compares the members' deny lists, but not their grants.
    ///
    /// In eventual mode, a refused node cannot learn that it was removed. It accepts writes until
    /// you stop it, and `sixbells unreplicated` may list writes that the other members have.
    #[doc(alias("deny", "revoke", "denylist"))]
    pub fn refuse(mut self, name: impl Into<String>) -> Self {
        self.access.deny(&name.into());
        self
    }

    /// Admits only clients that have a [`grant`](Self::grant). Members need no grant.
    #[doc(alias = "allowlist")]
    pub fn only_granted(mut self) -> Self {
        self.access.set_others(Others::Rejected);
        self
    }

    /// Sets the rights of every client that has a certificate from a trusted CA, but no
    /// [`grant`](Self::grant).
    ///
    /// That includes a client whose grant has a typo, so prefer
    /// [`only_granted`](Self::only_granted) unless the CA signs for this cluster alone.
    pub fn grant_others(mut self, rights: Rights) -> Self {
        self.access.set_others(Others::Granted(rights));
        self
    }

    fn state(&self) -> MutexGuard<'_, TlsState> {
        self.state.lock()
    }

    /// Returns the active configuration, after reloading the files if a reload is due.
    async fn reload_if_due(&self) -> Result<Arc<TlsConfigs>, String> {
        let is_due = {
            let mut state = self.state();
            let is_due = state.time_until_reload().is_zero();
            if is_due {
                state.last_reload = Some(Instant::now());
            }
            is_due
        };

        if is_due {
            // The blocking task stores the result itself, because this future belongs to a
            // connection, and is dropped with it.
            let tls = self.clone();
            let reload = TokioRuntime::blocking(move || tls.record_reload(tls.reload()));
            if let Err(error) = reload.await {
                self.record_reload(Err(error.to_string()));
            }
        }
        self.state().configs.clone().ok_or_else(|| "TLS is not initialized".into())
    }

    /// Reads the files, and activates them if they have changed.
    fn reload(&self) -> Result<(), String> {
        let contents = self.source.read()?;
        if contents == self.state().contents {
            return Ok(());
        }
        if let CredentialSource::Secret(secret) = &self.source {
            let active = self.state().contents.concat();
            secret.check_no_joined_lines(&active, &contents.concat())?;
        }
        let member_name = self.state().member_name.clone();
        let configs = self.source.build_configs(&contents, member_name.as_deref())?;
        let validity = configs.validity();

        tracing::info!("reloaded {}", self.source);
        let mut state = self.state();
        let trusted = &configs.fingerprints.trusted;
        if state.configs.as_ref().is_none_or(|active| active.fingerprints.trusted != *trusted) {
            state.trust_changed_at = Some(Instant::now());
        }
        state.configs = Some(Arc::new(configs));
        state.contents = contents;
        state.validity = validity;
        state.on_certificate_loaded(&self.source);
        Ok(())
    }

    fn record_reload(&self, result: Result<(), String>) {
        let warning = result.err().map(|reason| {
            format!(
                "{reason}. The previous TLS configuration stays in use until this is fixed, so any \
                 CA or secret that you removed is still trusted"
            )
        });
        self.state().reload_error = warning.inspect(|warning| tracing::warn!("{warning}"));
    }

    /// Completes once the peer is no longer trusted: its CA was removed, or its certificate
    /// expired.
    async fn wait_until_untrusted(self, is_trusted: impl Fn(&TlsConfigs) -> bool + Send) {
        let mut verified_at = Instant::now();
        let mut verified_configs = None;
        loop {
            // Reload on time, but verify on this connection's own schedule, so that the connections
            // do not all verify at once.
            let verify_at = Instant::now() + RELOAD_INTERVAL;
            let until_reload = self.state().time_until_reload();
            TokioRuntime::sleep(until_reload).await;
            drop(self.reload_if_due().await);
            TokioRuntime::sleep_until(verify_at).await;

            let Ok(configs) = self.reload_if_due().await else { return };
            let changed = verified_configs
                .as_ref()
                .is_none_or(|verified_configs| !Arc::ptr_eq(verified_configs, &configs));
            if changed || verified_at.elapsed() >= REVERIFY_INTERVAL {
                if !is_trusted(&configs) {
                    return;
                }
                verified_at = Instant::now();
                verified_configs = Some(configs);
            }
        }
    }
}

impl CredentialSource {
    /// Returns the contents of the secret, or of the certificate, key and CA files in that order.
    fn read(&self) -> Result<Vec<Vec<u8>>, String> {
        match self {
            Self::Secret(secret) => secret.read(),
            Self::Files { certificate, key, authority } => {
                [certificate, key, authority].into_iter().map(|path| files::read(path)).collect()
            }
        }
    }

    /// Builds a configuration from file contents. `member_name` is the name that a node's
    /// certificate must contain.
    fn build_configs(
        &self,
        contents: &[Vec<u8>],
        member_name: Option<&str>,
    ) -> Result<TlsConfigs, String> {
        let with_source = |reason| format!("{self}: {reason}");
        let configs = match self {
            Self::Secret(_) => secret::build_configs(contents).map_err(with_source)?,
            Self::Files { certificate, key, authority } => {
                files::warn_if_world_accessible(key);
                files::build_configs(contents, [certificate, key, authority])?
            }
        };
        member_name.map_or(Ok(()), |name| configs.check_member(name)).map_err(with_source)?;
        Ok(configs)
    }
}

impl fmt::Display for CredentialSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Secret(secret) => write!(f, "{secret}"),
            Self::Files { certificate, .. } => {
                write!(f, "the certificate {}", certificate.display())
            }
        }
    }
}

impl Encryption for Tls {
    fn open_endpoint(
        &self,
        member_name: Option<String>,
    ) -> Result<Arc<dyn Encryption>, StartError> {
        if member_name.is_some() && self.uses_certificates() && self.access.others().is_none() {
            return Err(StartError::Config(
                "TLS: the rights of clients without a grant are not set. Call `Tls::only_granted` \
                 to reject them, or `Tls::grant_others` to admit everyone that the CA has signed"
                    .into(),
            ));
        }
        let endpoint = Self { state: Arc::default(), ..self.clone() };
        endpoint.load_credentials(member_name)?;
        Ok(Arc::new(endpoint))
    }

    fn with_plaintext(&self) -> Arc<dyn Encryption> {
        Arc::new(Self { allow_plaintext: true, state: Arc::default(), ..self.clone() })
    }

    fn uses_certificates(&self) -> bool {
        matches!(self.source, CredentialSource::Files { .. })
    }

    fn mark_as_replica(&self) {
        self.state().is_replica = true;
    }

    fn set_advertised_addr(&self, addr: &str) {
        let mut state = self.state();
        state.host = Some(host(addr).to_owned());
        state.on_certificate_loaded(&self.source);
    }

    fn accept(&self, stream: TcpStream) -> BoxFuture<'_, Result<PeerStream, String>> {
        Box::pin(async move {
            if self.allow_plaintext && !speaks_tls(&stream).await.map_err(|e| e.to_string())? {
                return Ok(PeerStream::plaintext(stream));
            }

            let configs = self.reload_if_due().await?;
            let server = configs.server.clone().ok_or(
                "a node cannot accept connections with a client credential; give the node the \
                 cluster secret",
            )?;
            let accepted = TlsAcceptor::from(server).accept(stream).await;
            let stream = accepted.map_err(|error| {
                errors::explain_inbound(&error, configs.trust_model(), configs.validity_problem())
            })?;

            let peer_chain = to_owned_chain(stream.get_ref().1.peer_certificates());
            let identity = configs.verify_client(&peer_chain, &self.access)?;

            let (read, write) = split(stream);
            let halves = StreamHalves {
                read: ReadHalf::Encrypted(Box::new(read)),
                write: WriteHalf::Encrypted(Box::new(write)),
            };
            let access = self.access.clone();
            let revoked = self.clone().wait_until_untrusted(move |configs| {
                configs.verify_client(&peer_chain, &access).is_ok()
            });
            Ok(PeerStream { halves, identity, revoked: Box::pin(revoked) })
        })
    }

    fn connect<'a>(
        &'a self,
        stream: TcpStream,
        addr: &'a str,
    ) -> BoxFuture<'a, Result<PeerStream, CodedError>> {
        Box::pin(async move {
            let invalid = |text: String| ErrorCode::CertificateInvalid.with_message(text);
            let configs = self.reload_if_due().await.map_err(invalid)?;
            let name = configs.server_name.unwrap_or_else(|| host(addr)).to_owned();
            let name = ServerName::try_from(name).map_err(|error| {
                ErrorCode::CertificateName.with_message(format!(
                    "the host of {addr} is not a valid TLS server name: {error}"
                ))
            })?;

            let connector = TlsConnector::from(configs.client.clone());
            let connected = connector.connect(name.clone(), stream).await;
            let stream = connected.map_err(|error| self.explain_outbound(&error))?;

            let peer_chain = to_owned_chain(stream.get_ref().1.peer_certificates());
            let identity = configs.server_identity(&peer_chain, &self.access).map_err(invalid)?;
            if let Some(name) = &identity.denied_name {
                return Err(ErrorCode::ShutOut.with_message(format!(
                    "the peer's certificate has the name {name}, which `Tls::refuse` blocks here"
                )));
            }

            let (read, write) = split(stream);
            let halves = StreamHalves {
                read: ReadHalf::Encrypted(Box::new(read)),
                write: WriteHalf::Encrypted(Box::new(write)),
            };
            let revoked = self.clone().wait_until_untrusted(move |configs| {
                configs.verify_server(&peer_chain, &name).is_ok()
            });
            Ok(PeerStream { halves, identity, revoked: Box::pin(revoked) })
        })
    }

    fn allows_plaintext(&self) -> bool {
        self.allow_plaintext
    }

    fn certificate_expiry(&self) -> Option<Duration> {
        self.state().validity.first().map(|validity| validity.end)
    }

    fn status(&self) -> TlsStatus {
        let state = self.state();
        let fingerprints = state.configs.as_ref().map(|configs| configs.fingerprints.clone());
        let Fingerprints { presented, trusted } = fingerprints.unwrap_or_default();
        let unchanged = state.trust_changed_at.map(|at| at.elapsed()).unwrap_or_default();

        TlsStatus {
            presents: presented,
            trusts: trusted,
            refuses: self.access.denied().clone(),
            unchanged_ms: u64::try_from(unchanged.as_millis()).unwrap_or(u64::MAX),
            accepts_plaintext: self.allow_plaintext,
            admits_ungranted: self.access.other_rights() >= Some(Rights::Write),
        }
    }

    fn warnings(&self) -> Vec<String> {
        let state = self.state();
        let now = TokioRuntime::wall();
        let expiry = state.validity.iter().find_map(|validity| validity.warning(&self.source, now));
        let plaintext_warning = self.allow_plaintext.then(|| PLAINTEXT_WARNING.to_owned());
        state
            .reload_error
            .clone()
            .or(expiry)
            .into_iter()
            .chain(state.host_warning(&self.source).filter(|_| state.ever_covered_host))
            .chain(plaintext_warning)
            // With explicit IDs, such a name may be right, so the warning at startup must do.
            .chain(self.access.misnamed_replicas().filter(|_| state.is_replica))
            .collect()
    }

    fn explain(&self, error: &io::Error) -> Option<CodedError> {
        errors::is_tls_error(error).then(|| self.explain_outbound(error))
    }
}

/// The warning for as long as a node accepts plaintext connections.
const PLAINTEXT_WARNING: &str = "this node accepts connections without TLS, so anyone who can \
     reach it can read and change all data. Once all nodes and clients use TLS, restart the nodes \
     without `allow_plaintext` (SIXBELLS_ALLOW_PLAINTEXT)";

impl Tls {
    fn load_credentials(&self, member_name: Option<String>) -> Result<(), StartError> {
        let config_error = |reason: String| StartError::Config(format!("TLS: {reason}"));
        self.check_access().map_err(config_error)?;
        for name in self.access.overridden_grants() {
            tracing::warn!(
                "the grant for {name} has no effect, because `Tls::refuse` overrides it; remove \
                                 the grant"
            );
        }
        self.access.misnamed_replicas().for_each(|warning| tracing::warn!("{warning}"));

        let contents = self.source.read().map_err(config_error)?;
        let configs =
            self.source.build_configs(&contents, member_name.as_deref()).map_err(config_error)?;
        let validity = configs.validity();
        let last_reload = Some(Instant::now());
        let configs = Some(Arc::new(configs));
        let mut state = TlsState {
            configs,
            contents,
            last_reload,
            trust_changed_at: last_reload,
            validity,
            member_name,
            ..TlsState::default()
        };
        state.on_certificate_loaded(&self.source);
        *self.state() = state;
        Ok(())
    }

    /// Rejects access rules that would be ignored.
    fn check_access(&self) -> Result<(), String> {
        if let Some(name) = self.access.invalid_name() {
            return Err(format!("{name:?} in `grant` or `refuse` is not a valid DNS name"));
        }
        if let Some(clients) = self.access.conflict() {
            return Err(format!("several calls set different rights for {clients}. Keep only one"));
        }
        if !self.uses_certificates() && self.access != AccessList::default() {
            return Err(
                "`grant`, `grant_others`, `only_granted` and `refuse` cannot be used with \
                a shared secret, because a credential has no name. Remove the call, or use \
                certificates. To lock out a client, rotate the secret"
                    .into(),
            );
        }
        if self.allow_plaintext && self.access.others() == Some(Others::Rejected) {
            return Err("`Tls::only_granted` cannot be used with `allow_plaintext` \
                (SIXBELLS_ALLOW_PLAINTEXT), because a client without TLS has no name. Remove that \
                setting, or call `grant_others` until all clients use TLS"
                .into());
        }
        Ok(())
    }

    /// Explains a TLS error on an outbound connection.
    fn explain_outbound(&self, error: &io::Error) -> CodedError {
        let configs = self.state().configs.clone();
        if !errors::is_validity_alert(error) {
            return errors::explain_outbound(
                error,
                configs.map_or(TrustModel::Secret, |configs| configs.trust_model()),
            );
        }
        let problem = configs.and_then(|configs| configs.validity_problem());
        let problem = problem.unwrap_or(errors::CLOCK_SKEW_HINT);
        ErrorCode::CertificateInvalid.with_message(format!(
            "the other side refuses the certificate we presented, which {problem}"
        ))
    }
}

fn to_owned_chain(certs: Option<&[CertificateDer<'_>]>) -> CertChain {
    certs.unwrap_or_default().iter().map(|cert| cert.clone().into_owned()).collect()
}

/// Detects a TLS handshake without consuming any bytes.
///
/// A TLS handshake starts with the record type 0x16 and the major version 3. The first byte is not
/// enough, because the length of a 278-byte plaintext hello also starts with 0x16. The third byte
/// is never 0 in TLS, and always 0 in a plaintext hello.
async fn speaks_tls(stream: &TcpStream) -> io::Result<bool> {
    let mut prefix = [0; 3];
    loop {
        match stream.peek(&mut prefix).await? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            _ if prefix[0] != 0x16 => return Ok(false),
            3 => return Ok(prefix[1] == 3 && prefix[2] != 0),
            _ => TokioRuntime::sleep(Duration::from_millis(1)).await,
        }
    }
}
