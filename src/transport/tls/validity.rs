//! The validity period of one certificate, and the warning before it ends.

use std::{fmt::Display, time::Duration};

use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};
use webpki::{EndEntityCert, KeyUsage};

/// Warn in the last eighth of a certificate's lifetime. Most tools renew in the last third.
const EXPIRY_WARNING_DIVISOR: u32 = 8;

/// The expiry warning appears at most this long before the certificate expires.
const EXPIRY_WARNING_MAX: Duration = Duration::from_hours(7 * 24);

/// The DER encoding of the object identifier 2.5.4.3.
const COMMON_NAME_OID: [u8; 5] = [6, 3, 0x55, 4, 3];

/// A certificate's validity period, as Unix times.
pub(super) struct Validity {
    start: Duration,
    pub(super) end: Duration,
    /// How to refer to the certificate, unless it is the leaf.
    intermediate: Option<String>,
}

impl Validity {
    pub(super) fn of_leaf(der: &CertificateDer<'_>) -> Option<Self> {
        // webpki reveals the dates only in its errors. It checks them before anything else.
        let cert = EndEntityCert::try_from(der).ok()?;
        let limit_exceeded_at = |at| {
            let at = UnixTime::since_unix_epoch(at);
            match cert.verify_for_usage(&[], &[], &[], at, KeyUsage::client_auth(), None, None) {
                Err(
                    webpki::Error::CertNotValidYet { not_before: limit, .. }
                    | webpki::Error::CertExpired { not_after: limit, .. },
                ) => Some(Duration::from_secs(limit.as_secs())),
                _ => None,
            }
        };
        let start = limit_exceeded_at(Duration::ZERO).unwrap_or_default();
        Some(Self { start, end: limit_exceeded_at(Duration::MAX)?, intermediate: None })
    }

    pub(super) fn of_intermediate(der: &CertificateDer<'_>) -> Option<Self> {
        let description = match common_name(EndEntityCert::try_from(der).ok()?.subject()) {
            Some(name) => format!("the intermediate {name:?}"),
            None => "an intermediate".into(),
        };
        Some(Self { intermediate: Some(description), ..Self::of_leaf(der)? })
    }

    /// Returns a warning if the period is about to end. `leaf` describes the chain's leaf.
    pub(super) fn warning(&self, leaf: &dyn Display, now: Duration) -> Option<String> {
        let remaining = self.end.saturating_sub(now);
        let lifetime = self.end.saturating_sub(self.start);
        if remaining >= EXPIRY_WARNING_MAX.min(lifetime / EXPIRY_WARNING_DIVISOR) {
            return None;
        }

        let expiry = if remaining.is_zero() {
            "has expired".into()
        } else {
            format!("expires in {} minutes", remaining.as_secs() / 60)
        };
        Some(match &self.intermediate {
            Some(name) => format!("{name} of {leaf} {expiry}; renew the intermediate"),
            None => format!("{leaf} {expiry}; renew it"),
        })
    }
}

/// Finds the common name in a DER-encoded subject.
fn common_name(subject: &[u8]) -> Option<&str> {
    let at = subject.windows(COMMON_NAME_OID.len()).position(|bytes| bytes == COMMON_NAME_OID)?;
    let [_tag, len @ 0..0x80, rest @ ..] = &subject[at + COMMON_NAME_OID.len()..] else {
        return None;
    };
    str::from_utf8(rest.get(..usize::from(*len))?).ok()
}
