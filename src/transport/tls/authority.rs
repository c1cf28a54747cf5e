//! Derives certificate authorities (CAs) and certificates from a shared secret.
//!
//! Each holder of the secret issues itself an in-memory certificate, which all other holders trust.
//! A CA is only a name and a public key, so it needs no certificate. Each role has its own CA name.
//!
//! Certificates are valid from 1970 to 9999. A key holder can issue a new one at any time, so
//! expiry would protect nothing, and would lock out a node with a wrong clock.

use std::{array::TryFromSliceError, collections::BTreeMap};

use aws_lc_rs::{
    hkdf::{HKDF_SHA256, Salt},
    signature::{Ed25519KeyPair, KeyPair as _},
};
use rcgen::{
    CertificateParams, DistinguishedName, DnType, Issuer, KeyPair, PKCS_ED25519, date_time_ymd,
};
use tokio_rustls::rustls::{
    RootCertStore,
    pki_types::{Der, PrivateKeyDer, PrivatePkcs8KeyDer, TrustAnchor},
};

use super::configs::{CaRole, CertChain, Fingerprints, TlsConfigs, fingerprint};
use crate::transport::Rights;

/// An Ed25519 private key.
pub(super) type Seed = [u8; 32];
pub(super) type CaPublicKey = [u8; 32];

/// The DNS name in every derived certificate. Roles differ by their CA, not by this name.
const MEMBER_DNS_NAME: &str = "member.sixbells";

/// The start of every PKCS #8 document with an Ed25519 seed.
const PKCS8_PREFIX: [u8; 16] = *b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

/// The DER prefix of an Ed25519 public key in a trust anchor.
const SPKI_PREFIX: [u8; 10] = *b"\x30\x05\x06\x03\x2b\x65\x70\x03\x21\x00";

/// The roles that have a CA. The members' CA must be at index 0.
const CA_ROLES: [CaRole; 4] = [
    CaRole::Member,
    CaRole::Client(Rights::Administer),
    CaRole::Client(Rights::Write),
    CaRole::Client(Rights::Read),
];

/// One endpoint's signing key and trusted CA keys.
#[derive(Debug, Default)]
pub(super) struct CaKeys {
    /// The CA key that signs this endpoint's certificate.
    signing_key: Option<(CaRole, Seed)>,
    /// The trusted CA keys, by index into [`CA_ROLES`].
    trusted_keys: BTreeMap<usize, Vec<CaPublicKey>>,
}

impl CaKeys {
    /// Trusts every CA derived from `secret`. The first secret's member CA signs our certificate.
    pub(super) fn add_secret(&mut self, secret: &[u8]) -> Result<(), String> {
        for (index, role) in CA_ROLES.into_iter().enumerate() {
            let seed = derive_seed(secret, role)?;
            self.trusted_keys.entry(index).or_default().push(public_key(&seed)?);
            self.signing_key.get_or_insert((role, seed));
        }
        Ok(())
    }

    /// Adds a client credential: the private key of its role's CA, and the public key of the
    /// members' CA. The first credential signs our certificate.
    pub(super) fn add_credential(
        &mut self,
        rights: Rights,
        seed: Seed,
        member_ca_key: CaPublicKey,
    ) {
        self.signing_key.get_or_insert((CaRole::Client(rights), seed));
        self.trusted_keys.entry(0).or_default().push(member_ca_key);
    }
}

/// Derives the private key of the CA for `role`.
pub(super) fn derive_seed(secret: &[u8], role: CaRole) -> Result<Seed, String> {
    let mut seed = [0; 32];
    let label = format!("{} v1", ca_name(role));
    let key = Salt::new(HKDF_SHA256, b"sixbells").extract(secret);
    let filled = key.expand(&[label.as_bytes()], HKDF_SHA256).and_then(|key| key.fill(&mut seed));
    filled.map_err(|error| error.to_string())?;
    Ok(seed)
}

pub(super) fn public_key(seed: &Seed) -> Result<CaPublicKey, String> {
    let pair = Ed25519KeyPair::from_seed_unchecked(seed).map_err(|error| error.to_string())?;
    pair.public_key().as_ref().try_into().map_err(|error: TryFromSliceError| error.to_string())
}

/// Builds the TLS configuration for `keys`.
pub(super) fn build_configs(keys: &CaKeys) -> Result<TlsConfigs, String> {
    let (role, seed) = keys.signing_key.as_ref().ok_or("there is no secret")?;
    let chain_and_key = issue_certificate(*role, seed).map_err(|error| error.to_string())?;
    let roots = |index: usize| trust_anchors(CA_ROLES[index], &keys.trusted_keys[&index]);
    // Only members accept connections. Outbound connections trust only the members' CA (index 0).
    let inbound_roots = match role {
        CaRole::Member => {
            (0..CA_ROLES.len()).map(|index| (CA_ROLES[index], roots(index))).collect()
        }
        CaRole::Client(_) | CaRole::External => Vec::new(),
    };
    let mut configs =
        TlsConfigs::new(chain_and_key, roots(0), inbound_roots, Some(MEMBER_DNS_NAME))
            .map_err(|unusable| unusable.to_string())?;

    // The public key of the members' CA stands for its secret.
    let member_keys = &keys.trusted_keys[&0];
    configs.fingerprints = Fingerprints {
        presented: member_keys.first().map(|key| fingerprint(key)),
        trusted: member_keys.iter().map(|key| fingerprint(key)).collect(),
    };
    Ok(configs)
}

/// Returns the name of a role's CA. Keys are derived from it, so it must never change.
fn ca_name(role: CaRole) -> &'static str {
    match role {
        CaRole::Member | CaRole::External => "sixbells members",
        CaRole::Client(Rights::Administer) => "sixbells administrators",
        CaRole::Client(Rights::Write) => "sixbells writers",
        CaRole::Client(Rights::Read) => "sixbells readers",
    }
}

/// Generates a key pair, and a certificate for it that the CA of `role` signs.
pub(super) fn issue_certificate(
    role: CaRole,
    seed: &Seed,
) -> Result<(CertChain, PrivateKeyDer<'static>), rcgen::Error> {
    let mut ca_params = CertificateParams::default();
    ca_params.distinguished_name = DistinguishedName::new();
    ca_params.distinguished_name.push(DnType::CommonName, ca_name(role));
    let signer = PrivatePkcs8KeyDer::from([&PKCS8_PREFIX[..], seed].concat());
    let signer = KeyPair::from_pkcs8_der_and_sign_algo(&signer, &PKCS_ED25519)?;
    let mut params = CertificateParams::new(vec![MEMBER_DNS_NAME.to_owned()])?;
    params.not_before = date_time_ymd(1970, 1, 1);
    params.not_after = date_time_ymd(9999, 12, 31);
    let key = KeyPair::generate_for(&PKCS_ED25519)?;
    let leaf = params.signed_by(&key, &Issuer::new(ca_params, signer))?;
    Ok((vec![leaf.der().clone()], PrivatePkcs8KeyDer::from(key.serialize_der()).into()))
}

/// Builds a root store that trusts each of `keys` as the CA of `role`.
pub(super) fn trust_anchors(role: CaRole, keys: &[CaPublicKey]) -> RootCertStore {
    // The DER encoding of `SET { SEQUENCE { OID 2.5.4.3 (commonName), UTF8String } }`. Every length
    // fits in one byte.
    let name = ca_name(role).as_bytes();
    let mut subject = Vec::new();
    let length = u8::try_from(name.len()).unwrap_or(0);
    subject.extend([0x31, length + 9, 0x30, length + 7, 6, 3, 0x55, 4, 3, 0x0c, length]);
    subject.extend_from_slice(name);
    let anchor = |key: &CaPublicKey| TrustAnchor {
        subject: Der::from(subject.clone()),
        subject_public_key_info: Der::from([&SPKI_PREFIX[..], key].concat()),
        name_constraints: None,
    };
    RootCertStore { roots: keys.iter().map(anchor).collect() }
}
