//! What went wrong between two ends: the fact, and a sentence for the operator.
//!
//! rustls says which check failed. People need to know what to change.

use std::io;

use tokio_rustls::rustls::{AlertDescription, CertificateError, Error};

use crate::{
    base::fact::{Explained, Fact},
    transport::encryption::is_hang_up,
};

/// What is wrong with a caller. The text continues a sentence that begins with the caller.
pub(super) fn of_caller(error: &io::Error) -> String {
    match cause(error) {
        Some(Error::InvalidCertificate(reason)) => certificate(reason).text,
        Some(Error::NoCertificatesPresented) => "it shows no certificate".to_owned(),
        Some(Error::AlertReceived(_)) => {
            "it does not believe this node: it has another secret, or another authority".to_owned()
        }
        Some(Error::InvalidMessage(_)) => "it does not use TLS, and this node does".to_owned(),
        _ => ended(error, "it").text,
    }
}

/// Whether the other side says that the certificate of this one is not valid now. It does not say whether it was or will be.
pub(super) fn is_untimely(error: &io::Error) -> bool {
    matches!(cause(error), Some(Error::AlertReceived(AlertDescription::CertificateExpired)))
}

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
pub(super) fn of_called(error: &io::Error) -> Explained {
    match cause(error) {
        Some(Error::InvalidCertificate(reason)) => certificate(reason).after("the other side: "),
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

/// Why a certificate and its key cannot be used.
#[derive(Debug, thiserror::Error)]
pub(super) enum Unusable {
    #[error("the private key is not that of the certificate")]
    OtherKey,
    /// The key is of a kind that cannot sign.
    #[error("{0}")]
    Key(String),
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

pub(super) fn of_certificate(error: &Error) -> String {
    match error {
        Error::InvalidCertificate(reason) => certificate(reason).text,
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

fn certificate(reason: &CertificateError) -> Explained {
    let invalid = |text: &str| Fact::CertificateInvalid.because(text);
    match reason {
        CertificateError::BadSignature | CertificateError::UnknownIssuer => Fact::OtherSecret
            .because("it has another secret, or a certificate of another authority"),
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
            invalid("its certificate has expired, or a clock is wrong")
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
