//! Builds the page's Content Security Policy, as a second line of defence after escaping.
//!
//! The policy allows only the embedded script and style sheet, identified by their hashes. It
//! blocks injected scripts and event handlers, the conversion of strings to markup, and all network
//! requests.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use sha2::{Digest, Sha256};

/// Returns a policy that allows exactly `script` and `style`.
pub(super) fn build(script: &str, style: &str) -> String {
    let script = hash(script);
    let style = hash(style);
    format!(
        "default-src 'none'; script-src 'sha256-{script}'; style-src 'sha256-{style}'; \
         base-uri 'none'; form-action 'none'; require-trusted-types-for 'script'"
    )
}

fn hash(text: &str) -> String {
    STANDARD.encode(Sha256::digest(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_is_padded_base64_sha256() {
        assert_eq!(hash(""), "47DEQpj8HBSa+/TImW+5JCeuQeRkm5NMpJWZG3hSuFU=");
    }
}
