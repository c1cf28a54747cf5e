//! Fuzz targets for the parsers of secrets and certificates; see [`crate::fuzz`].

use std::path::Path;

use base64::{Engine, prelude::BASE64_STANDARD};
use rcgen::{CertificateParams, KeyPair, PKCS_ED25519};

use super::{Secret, files, secret};
use crate::transport::Rights;

/// Parses the contents of a secret or credential file.
pub(crate) fn fuzz_secret(bytes: &[u8]) -> bool {
    let is_valid = secret::build_configs(&[bytes.to_vec()]).is_ok();
    let Ok(secret) = String::from_utf8_lossy(bytes).parse::<Secret>() else { return false };
    if let Ok(credential) = secret.credential(Rights::Read) {
        let client: Secret = credential.parse().expect("a derived credential is valid");
        assert!(client.credential(Rights::Read).is_err());
    }
    is_valid
}

pub(crate) fn secret_corpus() -> Vec<Vec<u8>> {
    let secret = Secret::generate();
    let credential = secret.credential(Rights::Write).expect("it is a secret");
    let two = format!("# comment\n{}\r\n{}", secret.to_text(), Secret::generate().to_text());
    [secret.to_text(), &credential, &two].map(|text| text.as_bytes().to_vec()).into()
}

/// Parses a file that holds a self-signed certificate and its key.
pub(crate) fn fuzz_certificates(bytes: &[u8]) -> bool {
    let all = [bytes, bytes, bytes].map(<[u8]>::to_vec);
    files::build_configs(&all, ["certificate", "key", "authority"].map(Path::new)).is_ok()
}

pub(crate) fn pem_corpus() -> Vec<Vec<u8>> {
    let key = KeyPair::generate_for(&PKCS_ED25519).expect("the system has random numbers");
    let params = CertificateParams::new(vec!["one".to_owned()]).expect("it is a name");
    let signed = params.self_signed(&key).expect("the key can sign");
    let parts = [("CERTIFICATE", signed.der().to_vec()), ("PRIVATE KEY", key.serialize_der())];
    let text: String = parts.iter().map(|(what, der)| to_pem(what, der)).collect();
    vec![text.into_bytes()]
}

/// Encodes one PEM section.
pub(super) fn to_pem(label: &str, der: &[u8]) -> String {
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", BASE64_STANDARD.encode(der))
}
