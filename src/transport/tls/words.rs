//! What went wrong between two ends: the fact, and a sentence for the operator.
//!
//! rustls says which check failed. People need to know what to change.

use std::io;

use tokio_rustls::rustls::{AlertDescription, CertificateError, Error};

use crate::{
    base::fact::{Explained, Fact},
    transport::encryption::is_hang_up,
};

/// What two ends need in common to believe each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Basis {
    Secret,
    Authority,
}

/// What is wrong with a caller. The text continues a sentence that begins with the caller. `own_time` is what [`of_time`] says of
/// this node's certificate.
pub(super) fn of_caller(error: &io::Error, basis: Basis, own_time: Option<&str>) -> String {
    match cause(error) {
        Some(Error::InvalidCertificate(reason)) => certificate(reason, basis).text,
        Some(Error::NoCertificatesPresented) => "it shows no certificate".to_owned(),
        Some(Error::AlertReceived(AlertDescription::CertificateExpired)) => {
            format!("it refuses this node's certificate, which {}", own_time.unwrap_or(VALID_HERE))
        }
        Some(Error::AlertReceived(_)) if basis == Basis::Secret => {
            "it does not believe this node: it has another secret, or certificates".to_owned()
        }
        Some(Error::AlertReceived(AlertDescription::UnknownCA | AlertDescription::DecryptError)) => {
            "it does not believe this node: it has another authority, or a secret".to_owned()
        }
        Some(Error::AlertReceived(AlertDescription::BadCertificate)) => {
            "it refuses this node's certificate, most likely because that lacks the host that it has called".to_owned()
        }
        Some(Error::AlertReceived(alert)) => format!("it ended the TLS handshake with {alert:?}; its log says why"),
        Some(Error::InvalidMessage(_)) => "it does not use TLS, and this node does".to_owned(),
        _ => ended(error, "it").text,
    }
}

/// Whether the other side says that the certificate of this one is not valid now. It does not say whether it was or will be.
pub(super) fn is_untimely(error: &io::Error) -> bool {
    matches!(cause(error), Some(Error::AlertReceived(AlertDescription::CertificateExpired)))
}

/// What is said of a certificate that only the other side finds untimely.
pub(super) const VALID_HERE: &str = "is valid by the clock here: compare the clocks";

/// When a certificate is valid, if it is not now.
pub(super) fn of_time(error: &Error) -> Option<&'static str> {
    let Error::InvalidCertificate(reason) = error else { return None };
    match reason {
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => Some("has expired"),
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            Some("is not valid yet")
        }
        _ => None,
    }
}

/// What is wrong with the side that was called.
pub(super) fn of_called(error: &io::Error, basis: Basis) -> Explained {
    match cause(error) {
        Some(Error::InvalidCertificate(reason)) => {
            certificate(reason, basis).after("the other side: ")
        }
        Some(Error::AlertReceived(_)) => Fact::OtherSecret.because(
            "the other side does not accept this one's secret or certificate; its log says why",
        ),
        Some(Error::InvalidMessage(_)) => {
            Fact::OneSidedTls.because("the other side does not use TLS")
        }
        // It speaks TLS, so it lives.
        Some(other) => Fact::Refused.because(other.to_string()),
        None => ended(error, "the other side"),
    }
}

/// The keys that rustls accepts.
const KINDS: &str = "Ed25519, ECDSA with P-256, P-384 or P-521, or RSA with 2048 to 8192 bits";

/// Why a certificate and its key cannot be used.
#[derive(Debug, thiserror::Error)]
pub(super) enum Unusable {
    #[error("the private key is not that of the certificate")]
    OtherKey,
    #[error("the private key is damaged, or of a kind that is not accepted: use {KINDS}")]
    Key,
    #[error("{0}")]
    Certificate(String),
}

impl From<Error> for Unusable {
    fn from(error: Error) -> Self {
        match &error {
            Error::InconsistentKeys(_) => Self::OtherKey,
            Error::InvalidCertificate(reason)
                if is(reason, &webpki::Error::UnsupportedCertVersion) =>
            {
                Self::Certificate(VERSION.to_owned())
            }
            _ => Self::Certificate(error.to_string()),
        }
    }
}

/// Whether rustls passes this error of webpki on.
fn is(reason: &CertificateError, wanted: &webpki::Error) -> bool {
    matches!(reason, CertificateError::Other(other) if other.0.downcast_ref() == Some(wanted))
}

/// What openssl makes if it is not told any names.
pub(super) const VERSION: &str = "the certificate has version 1: sign it with a subjectAltName";

pub(super) fn of_certificate(error: &Error, basis: Basis) -> String {
    match error {
        Error::InvalidCertificate(reason) => certificate(reason, basis).text,
        other => other.to_string(),
    }
}

/// Whether there are better words than those of the error.
pub(super) fn known(error: &io::Error) -> bool {
    cause(error).is_some()
}

fn cause(error: &io::Error) -> Option<&Error> {
    error.get_ref()?.downcast_ref()
}

fn certificate(reason: &CertificateError, basis: Basis) -> Explained {
    let invalid = |text: &str| Fact::CertificateInvalid.because(text);
    match reason {
        CertificateError::BadSignature | CertificateError::UnknownIssuer if basis == Basis::Secret => {
            Fact::OtherSecret.because("it has another secret, or a certificate of another authority")
        }
        CertificateError::UnknownIssuer => Fact::OtherSecret.because(
            "its certificate is of another authority, or its file lacks the intermediate certificate that leads to this one",
        ),
        CertificateError::BadSignature => Fact::OtherSecret.because(
            "its certificate is of another authority with the same name, or the authority has an RSA key below 2048 bits",
        ),
        CertificateError::UnsupportedSignatureAlgorithmContext { .. }
        | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => invalid(&format!(
            "its certificate is signed in a way that is not accepted: the authority needs SHA-256 or better, and {KINDS}"
        )),
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
            invalid("its certificate has expired, or an intermediate one has, or a clock is wrong")
        }
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            invalid("its certificate is not valid yet, or a clock is wrong")
        }
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
            let text = format!("its certificate does not have the host that was called: {reason}");
            Fact::CertificateName.because(text)
        }
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            invalid("its certificate is for servers only, or for clients only; a node needs both")
        }
        other if is(other, &webpki::Error::CaUsedAsEndEntity) => {
            invalid("its certificate is that of an authority (CA:TRUE)")
        }
        other => invalid(&format!("its certificate is refused: {other}")),
    }
}

fn ended(error: &io::Error, who: &str) -> Explained {
    match is_hang_up(error) {
        true => Fact::HungUp.because(format!(
            "{who} ended the TLS handshake; it may have too many callers, or no TLS"
        )),
        false => Fact::Unknown.because(error.to_string()),
    }
}
