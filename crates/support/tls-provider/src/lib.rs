//! The cryptography of every TLS connection, which comes from ring.

#![forbid(unsafe_code)]

use rustls::crypto::CryptoProvider;

/// Returns ring's algorithms, for a TLS configuration.
#[expect(deprecated, reason = "ring lacks post-quantum algorithms, but rustls's other choice links aws-lc")]
pub fn new() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// Makes ring's algorithms the default of this process, for libraries that build their own TLS configuration.
pub fn install() {
    // Every call but the first is refused, because the provider is installed already.
    let _ = new().install_default();
}
