//! Translates rustls errors into error codes and messages for operators.
//!
//! rustls reports which check failed, but an operator needs to know what to change.

use std::io;

use tokio_rustls::rustls::{AlertDescription, CertificateError, Error};

use crate::{
    error::{CodedError, ErrorCode},
    transport::encryption::is_hang_up,
};

pub(super) const NO_CERTIFICATE: &str = "the peer presented no certificate";

/// What two endpoints must share to trust each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TrustModel {
    /// The cluster secret, from which the certificates are derived.
    Secret,
    /// An operator-supplied certificate authority (CA).
    Authority,
}

/// Explains a failed inbound handshake. `local_problem` is the result of [`validity_problem`] for
/// this node's certificate.
pub(super) fn explain_inbound(
    error: &io::Error,
    trust: TrustModel,
    local_problem: Option<&str>,
) -> String {
    match rustls_error(error) {
        Some(Error::InvalidCertificate(reason)) => {
            explain_certificate(reason, trust, "the peer's").text
        }
        Some(Error::NoCertificatesPresented) => NO_CERTIFICATE.to_owned(),
        Some(Error::AlertReceived(AlertDescription::CertificateExpired)) => {
            format!(
                "the peer rejected this node's certificate, which {}",
                local_problem.unwrap_or(CLOCK_SKEW_HINT)
            )
        }
        Some(Error::AlertReceived(_)) if trust == TrustModel::Secret => {
            "the peer does not trust this node. Either it has another secret, or it uses \
             certificates while this node uses a shared secret"
                .to_owned()
        }
        Some(Error::AlertReceived(
            AlertDescription::UnknownCA | AlertDescription::DecryptError,
        )) => {
            "the peer does not trust this node. Either the peer does not trust the CA that issued \
             this node's certificate, or the peer uses a shared secret instead of certificates"
                .to_owned()
        }
        Some(Error::AlertReceived(AlertDescription::BadCertificate)) => {
            "the peer rejected this node's certificate. The certificate probably does not cover \
             the host that the peer connected to"
                .to_owned()
        }
        Some(Error::AlertReceived(alert)) => {
            format!(
                "the peer aborted the TLS handshake with the alert `{alert:?}`; see the peer's log"
            )
        }
        Some(Error::InvalidMessage(_)) => {
            "the peer does not use TLS, but this node requires it".to_owned()
        }
        _ => explain_io_error(error, "the peer").text,
    }
}

/// Returns whether the peer found our certificate outside its validity period. The alert does not
/// distinguish "expired" from "not valid yet".
pub(super) fn is_validity_alert(error: &io::Error) -> bool {
    matches!(rustls_error(error), Some(Error::AlertReceived(AlertDescription::CertificateExpired)))
}

/// Completes "the certificate ..." when only the peer finds it outside its validity period.
pub(super) const CLOCK_SKEW_HINT: &str =
    "is valid according to the local clock; check for clock skew";

/// Completes "the certificate ..." if `error` says that it has expired or is not valid yet.
pub(super) fn validity_problem(error: &Error) -> Option<&'static str> {
    let Error::InvalidCertificate(reason) = error else { return None };
    match reason {
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => Some("has expired"),
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            Some("is not valid yet")
        }
        _ => None,
    }
}

/// Explains a failed outbound handshake.
pub(super) fn explain_outbound(error: &io::Error, trust: TrustModel) -> CodedError {
    match rustls_error(error) {
        Some(Error::InvalidCertificate(reason)) => explain_certificate(reason, trust, "the peer's"),
        Some(Error::AlertReceived(_)) => ErrorCode::OtherSecret.with_message(
            "the peer rejected the local secret or certificate. Check the remote \
             node's log for the reason",
        ),
        Some(Error::InvalidMessage(_)) => {
            ErrorCode::OneSidedTls.with_message("the other side does not use TLS")
        }
        // The peer responded in TLS, so it is running.
        Some(other) => ErrorCode::Refused.with_message(other.to_string()),
        None => explain_io_error(error, "the other side"),
    }
}

/// The keys that rustls accepts.
const SUPPORTED_KEYS: &str =
    "Ed25519, ECDSA with P-256, P-384 or P-521, or RSA with 2048 to 8192 bits";

/// Why a certificate and its key cannot be used.
#[derive(Debug, thiserror::Error)]
pub(super) enum TlsConfigError {
    #[error("the private key does not match the certificate")]
    KeyMismatch,
    #[error("the private key is corrupt or of an unsupported type; use {SUPPORTED_KEYS}")]
    InvalidKey,
    #[error("{0}")]
    Certificate(String),
}

impl From<Error> for TlsConfigError {
    fn from(error: Error) -> Self {
        match &error {
            Error::InconsistentKeys(_) => Self::KeyMismatch,
            Error::InvalidCertificate(reason)
                if is_webpki_error(reason, &webpki::Error::UnsupportedCertVersion) =>
            {
                Self::Certificate(X509_V1_ERROR.to_owned())
            }
            _ => Self::Certificate(error.to_string()),
        }
    }
}

/// Returns whether `reason` wraps the webpki error `wanted`.
fn is_webpki_error(reason: &CertificateError, wanted: &webpki::Error) -> bool {
    matches!(reason, CertificateError::Other(other) if other.0.downcast_ref() == Some(wanted))
}

/// openssl creates a version 1 certificate if it is given no extensions.
pub(super) const X509_V1_ERROR: &str =
    "X.509 version 1 is not supported; reissue the certificate with a subjectAltName";

/// Explains a failed certificate verification outside a handshake.
pub(super) fn explain_verification(error: &Error, trust: TrustModel) -> String {
    match error {
        Error::InvalidCertificate(reason) => explain_certificate(reason, trust, "its").text,
        other => other.to_string(),
    }
}

/// Returns whether `error` is a TLS error that this module can explain.
pub(super) fn is_tls_error(error: &io::Error) -> bool {
    rustls_error(error).is_some()
}

fn rustls_error(error: &io::Error) -> Option<&Error> {
    error.get_ref()?.downcast_ref()
}

/// Explains why a certificate was rejected. `whose` names its holder, as in "the peer's".
///
/// `ErrorCode::OtherSecret` stands for any untrusted issuer, even if no shared secret is used.
fn explain_certificate(reason: &CertificateError, trust: TrustModel, whose: &str) -> CodedError {
    let describe = |code: ErrorCode, problem: &str| {
        code.with_message(format!("{whose} certificate {problem}"))
    };
    let invalid = |problem: &str| describe(ErrorCode::CertificateInvalid, problem);
    match reason {
        CertificateError::BadSignature | CertificateError::UnknownIssuer
            if trust == TrustModel::Secret =>
        {
            ErrorCode::OtherSecret.with_message(
                "the peer has a different secret, or a certificate from an untrusted CA. Both ends \
                 of the connection must share one secret, or trust each other's CA",
            )
        }
        CertificateError::UnknownIssuer => describe(
            ErrorCode::OtherSecret,
            "was issued by an untrusted CA, or its certificate file lacks the \
                         intermediate certificate",
        ),
        CertificateError::BadSignature => describe(
            ErrorCode::OtherSecret,
            "was issued by a different CA with the same name, or the CA's RSA key \
                         is shorter than 2048 bits",
        ),
        CertificateError::UnsupportedSignatureAlgorithmContext { .. }
        | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
            invalid(&format!(
                "has an unsupported signature algorithm. The CA must use SHA-256 \
                 or stronger, and its key must be {SUPPORTED_KEYS}"
            ))
        }
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
            invalid("or an intermediate has expired, or a clock is wrong")
        }
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            invalid("is not valid yet, or a clock is wrong")
        }
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
            let text = format!("does not match the host name: {reason}");
            describe(ErrorCode::CertificateName, &text)
        }
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            invalid(
                "has the wrong extended key usage; a node needs both serverAuth \
                         and clientAuth",
            )
        }
        other if is_webpki_error(other, &webpki::Error::CaUsedAsEndEntity) => {
            invalid("is a CA certificate (CA:TRUE); use a leaf certificate")
        }
        other => invalid(&format!("is invalid: {other}")),
    }
}

/// Explains a handshake failure that is not a certificate problem, such as a closed connection.
fn explain_io_error(error: &io::Error, peer_name: &str) -> CodedError {
    match is_hang_up(error) {
        true => ErrorCode::HungUp.with_message(format!(
            "{peer_name} ended the TLS handshake; it may be down behind a proxy, it may be \
             overloaded, or it might not use TLS"
        )),
        false => ErrorCode::Unknown.with_message(error.to_string()),
    }
}
