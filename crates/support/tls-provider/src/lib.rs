//! The cryptography of every TLS connection, which comes from ring.

#![forbid(unsafe_code)]

use rustls::crypto::CryptoProvider;

/// Returns ring's algorithms, for a TLS configuration. A client sends a key for the first curve, so the list begins
/// with X25519, which is the fastest and which most servers prefer.
#[expect(deprecated, reason = "ring lacks post-quantum algorithms, but rustls's other choice links aws-lc")]
pub fn new() -> CryptoProvider {
    use rustls::crypto::ring::{default_provider, kx_group};

    let kx_groups = vec![kx_group::X25519, kx_group::SECP256R1, kx_group::SECP384R1];
    CryptoProvider { kx_groups, ..default_provider() }
}

/// Makes ring's algorithms the default of this process, for libraries that build their own TLS configuration.
pub fn install() {
    // Every call but the first is refused, because the provider is installed already.
    let _ = new().install_default();
}
