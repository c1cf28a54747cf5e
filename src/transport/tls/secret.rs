//! The shared cluster secret, and the client credentials derived from it.
//!
//! A [`Secret`] is at least 32 random bytes, in hexadecimal. It yields one certificate authority
//! (CA) for the members, and one CA and credential for each level of [`Rights`].
//!
//! ```text
//! secret --HKDF--> private key of each CA (members; clients that read, write or administer)
//! credential = the rights, their CA's private key, and the public key of the members' CA
//! ```
//! Invariants
//! - A credential reveals neither the secret nor another credential, so a client cannot impersonate
//!   a member.
//! - If a file has several lines, the first is used to authenticate, and all are trusted.
//!
//! The randomness check only catches hand-typed secrets. Anyone who connects receives a signature,
//! and can use it to guess a weak secret offline.

use std::{
    fmt, fs,
    path::{Path, PathBuf},
    str::FromStr,
};

use aws_lc_rs::rand;

use super::{
    authority::{self, CaKeys, CaPublicKey, Seed},
    configs::{CaRole, TlsConfigs},
};
use crate::{config::absolute_path, error::StartError, transport::Rights};

/// The minimum length of a secret, in bytes.
const BYTES_MIN: usize = 32;

/// The names of rights in a credential. The table is indexed by `Rights as usize`, so it must keep
/// the order of the variants.
const RIGHTS_NAMES: [(&str, Rights); 3] =
    [("read", Rights::Read), ("write", Rights::Write), ("administer", Rights::Administer)];

/// The shared cluster secret, or a client credential derived from it.
///
/// All nodes use the same secret. Create it with `openssl rand -hex 32` or
/// [`generate`](Self::generate). Never use a password: anyone who can connect can test guesses
/// offline. Credentials work in every cluster that has the secret, so give each cluster its own.
///
/// During a rotation, a file holds several secrets, one per line. The first is used to
/// authenticate, and all are trusted. See [`docs/security.md`]. A running node rejects a file in
/// which a missing newline has joined two secrets, but a starting node sees one long secret.
///
/// ```
/// use sixbells::{Rights, Secret};
///
/// let secret = Secret::generate();
/// let credential = secret.credential(Rights::Read)?;   // for a client that may only read
/// let client: Secret = credential.parse()?;
/// # Ok::<(), sixbells::StartError>(())
/// ```
///
/// [`docs/security.md`]: https://docs.rs/crate/sixbells/latest/source/docs/security.md
#[doc(alias = "credential")]
#[derive(Clone, PartialEq, Eq)]
pub struct Secret {
    text: String,
    /// The file from which the secret is reloaded.
    file: Option<PathBuf>,
}

/// One line of a secret.
enum SecretLine {
    /// The bytes of a cluster secret.
    Cluster(Vec<u8>),
    /// A credential: its rights, their CA's private key, and the public key of the members' CA.
    Client(Rights, Seed, CaPublicKey),
}

impl Secret {
    /// Reads a secret or credential from a file. Nodes and clients reload the file when it changes.
    ///
    /// # Errors
    /// [`StartError::Config`] if the file cannot be read, or holds no valid secret or credential.
    pub fn from_file(path: impl AsRef<Path>) -> Result<Self, StartError> {
        let path = path.as_ref();
        let bytes = fs::read(path).map_err(|error| {
            StartError::Config(format!("secret: {}", super::files::read_error(path, &error)))
        })?;
        parse_lines(&bytes)
            .map_err(|reason| StartError::Config(format!("secret {}: {reason}", path.display())))?;
        super::files::warn_if_world_accessible(path);
        let text = String::from_utf8_lossy_owned(bytes);
        Ok(Self { text, file: Some(absolute_path(path.to_owned())) })
    }

    /// Generates a random secret. Use [`to_text`](Self::to_text) to save it.
    pub fn generate() -> Self {
        let mut bytes = [0; BYTES_MIN];
        // The operating system's random source does not fail after boot.
        rand::fill(&mut bytes).expect("the system has random numbers");
        Self { text: hex::encode(bytes), file: None }
    }

    /// Returns the secret as text. Store it in a file that only the service can read.
    pub fn to_text(&self) -> &str {
        &self.text
    }

    /// Derives the client credential for `rights`.
    ///
    /// All clients with the same rights share one credential. To revoke it, rotate the secret.
    ///
    /// # Errors
    /// [`StartError::Config`] if this is itself a credential.
    pub fn credential(&self, rights: Rights) -> Result<String, StartError> {
        let config_error = |reason: String| StartError::Config(format!("secret: {reason}"));
        let credentials =
            parse_lines(self.text.as_bytes()).map_err(config_error)?.into_iter().map(|line| {
                match line {
                SecretLine::Cluster(secret) => {
                    let (name, _) = RIGHTS_NAMES[rights as usize];
                    let seed = authority::derive_seed(&secret, CaRole::Client(rights))?;
                    let member_ca_key =
                        authority::public_key(&authority::derive_seed(&secret, CaRole::Member)?)?;
                    Ok(format!("{name}:{}{}", hex::encode(seed), hex::encode(member_ca_key)))
                }
                SecretLine::Client(..) => Err(
                    "cannot derive a credential from another credential; use the cluster secret"
                        .to_owned(),
                ),
            }
            });
        Ok(credentials.collect::<Result<Vec<_>, _>>().map_err(config_error)?.join("\n"))
    }

    /// Returns the current contents, rereading the file if there is one. The result is a list of
    /// one element, to match the three files that `Tls::files` reads.
    pub(super) fn read(&self) -> Result<Vec<Vec<u8>>, String> {
        Ok(vec![match &self.file {
            Some(file) => super::files::read(file)?,
            None => self.text.clone().into_bytes(),
        }])
    }

    /// Fails if a line of the `reloaded` file continues a line of the `active` one. Two joined secrets
    /// look like one long secret, which would lock out every client.
    pub(super) fn check_no_joined_lines(
        &self,
        active: &[u8],
        reloaded: &[u8],
    ) -> Result<(), String> {
        let [active, reloaded] = [active, reloaded].map(String::from_utf8_lossy);
        let known = Vec::from_iter(significant_lines(&active));
        let extends = |line: &str, known: &str| {
            line.strip_prefix(known).is_some_and(|rest| rest.starts_with(char::is_alphanumeric))
                || line
                    .strip_suffix(known)
                    .is_some_and(|rest| rest.ends_with(char::is_alphanumeric))
        };
        let is_joined =
            |line: &str| !known.contains(&line) && known.iter().any(|known| extends(line, known));
        if !significant_lines(&reloaded).any(is_joined) {
            return Ok(());
        }
        Err(format!(
            "{self} has a line in which a trusted secret is joined to more digits. \
             Appending to a file without a final newline does that. Put each secret on its own line \
             before you restart this process, because a start would accept the joined line"
        ))
    }
}

impl FromStr for Secret {
    type Err = StartError;

    fn from_str(text: &str) -> Result<Self, StartError> {
        parse_lines(text.as_bytes()).map_err(|e| StartError::Config(format!("secret: {e}")))?;
        Ok(Self { text: text.to_owned(), file: None })
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Secret").field("file", &self.file).finish_non_exhaustive()
    }
}

impl fmt::Display for Secret {
    /// Describes where the secret comes from, without revealing it.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.file {
            Some(file) => write!(f, "the secret in {}", file.display()),
            None => f.write_str("the secret"),
        }
    }
}

/// Builds the TLS configuration from the contents of a secret file.
pub(super) fn build_configs(contents: &[Vec<u8>]) -> Result<TlsConfigs, String> {
    let lines = parse_lines(contents.first().ok_or("there is no secret")?)?;
    let mut keys = CaKeys::default();
    for line in &lines {
        match line {
            SecretLine::Cluster(secret) => keys.add_secret(secret)?,
            SecretLine::Client(rights, seed, member_ca_key) => {
                keys.add_credential(*rights, *seed, *member_ca_key);
            }
        }
    }
    authority::build_configs(&keys)
}

/// Returns the lines of a secret file, without a byte order mark, blank lines and `#` comments.
fn significant_lines(text: &str) -> impl Iterator<Item = &str> {
    let lines = text.trim_start_matches('\u{feff}').lines().map(str::trim);
    lines.filter(|line| !line.is_empty() && !line.starts_with('#'))
}

fn parse_lines(bytes: &[u8]) -> Result<Vec<SecretLine>, String> {
    let text = str::from_utf8(bytes).map_err(|error| {
        format!(
            "the secret is not valid text ({error}); generate a secret with `openssl rand -hex 32`"
        )
    })?;
    let lines: Vec<SecretLine> =
        significant_lines(text).map(parse_line).collect::<Result<_, _>>()?;
    let secret_count = lines.iter().filter(|line| matches!(line, SecretLine::Cluster(_))).count();
    match lines.len() {
        0 => Err("the secret is empty; generate a secret with `openssl rand -hex 32`".to_owned()),
        line_count if secret_count != 0 && secret_count != line_count => {
            Err("found both a cluster secret and a client credential; keep only one of the two"
                .to_owned())
        }
        _ => Ok(lines),
    }
}

/// Parses a credential (`RIGHTS:HEX`, with two 32-byte keys) or a cluster secret (`HEX`).
fn parse_line(line: &str) -> Result<SecretLine, String> {
    if let Some((name, digits)) = line.split_once(':') {
        let rights = RIGHTS_NAMES.iter().find(|(known, _)| *known == name.trim());
        let bytes =
            hex::decode(digits.trim()).ok().and_then(|bytes| <[u8; 64]>::try_from(bytes).ok());
        let (Some((_, rights)), Some(bytes)) = (rights, bytes) else {
            return Err("invalid credential: expected read:, write: or administer: followed by \
                                    128 hexadecimal digits"
                .to_owned());
        };
        let seed = bytes.first_chunk();
        let member_ca_key = bytes.last_chunk();
        let missing = "the client credential is incomplete. Generate a new one with `sixbells \
             secret RIGHTS --secret FILE`";
        return Ok(SecretLine::Client(
            *rights,
            *seed.ok_or(missing)?,
            *member_ca_key.ok_or(missing)?,
        ));
    }
    let bytes =
        hex::decode(line).ok().filter(|bytes| bytes.len() >= BYTES_MIN && looks_random(bytes));
    bytes.map(SecretLine::Cluster).ok_or_else(|| {
        "expected at least 64 random hexadecimal digits; generate them with `openssl rand -hex 32`"
            .to_owned()
    })
}

/// 32 random bytes have about 30 distinct values. Hand-typed text has far fewer.
fn looks_random(bytes: &[u8]) -> bool {
    let mut seen = [false; 256];
    bytes.iter().for_each(|byte| seen[usize::from(*byte)] = true);
    seen.iter().filter(|seen| **seen).count() >= 20
}
