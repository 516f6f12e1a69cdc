//! Cipher suites and versions of TLS by the names that Go gives them, which flags and configuration files use.

use rustls::SupportedCipherSuite;
use rustls::crypto::CryptoProvider;

/// Further suites that Go knows, but that are no longer considered secure.
const OLD_SUITES: &[&str] = &[
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_RSA_WITH_RC4_128_SHA",
];

/// Why a choice of cipher suites cannot be served.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unusable {
    #[error("Cipher suite {0} not supported or doesn't exist")]
    Unknown(String),
    /// No TLS 1.2 suite remains; holds the supported ones.
    #[error("none of the cipher suites is supported for TLS 1.2; these are: {}", .0.join(", "))]
    NoneLeft(Vec<String>),
}

/// The crypto provider, limited to the named TLS 1.2 suites (all if empty). TLS 1.3 suites are unaffected.
pub fn provider(names: &[String]) -> Result<CryptoProvider, Unusable> {
    let mut provider = rustls::crypto::aws_lc_rs::default_provider();
    if names.is_empty() {
        return Ok(provider);
    }
    let name_of =
        |suite: &SupportedCipherSuite| suite.suite().as_str().unwrap_or_default().replace("TLS13_", "TLS_");
    let known: Vec<String> = provider.cipher_suites.iter().map(name_of).collect();
    // Go also accepts two of them by a shorter name.
    let wanted: Vec<String> = names
        .iter()
        .map(|name| match name.trim() {
            name if name.ends_with("WITH_CHACHA20_POLY1305") => format!("{name}_SHA256"),
            name => name.to_owned(),
        })
        .collect();
    for name in &wanted {
        if OLD_SUITES.contains(&name.as_str()) {
            tracing::warn!(name, "ignoring a configured TLS cipher suite that is obsolete and not supported");
        } else if !known.contains(name) {
            return Err(Unusable::Unknown(name.clone()));
        }
    }
    provider.cipher_suites.retain(|suite| suite.tls13().is_some() || wanted.contains(&name_of(suite)));
    match provider.cipher_suites.iter().any(|suite| suite.tls13().is_none()) {
        true => Ok(provider),
        false => Err(Unusable::NoneLeft(known)),
    }
}

/// A server's minimum TLS version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Version {
    #[default]
    Tls12,
    Tls13,
}

impl Version {
    /// This version and those after it.
    pub fn and_later(self) -> &'static [&'static rustls::SupportedProtocolVersion] {
        static ALL: [&rustls::SupportedProtocolVersion; 2] =
            [&rustls::version::TLS13, &rustls::version::TLS12];
        match self {
            Version::Tls12 => &ALL,
            Version::Tls13 => &ALL[..1],
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown tls version {name:?}")]
pub struct UnknownVersion {
    pub name: String,
}

impl std::str::FromStr for Version {
    type Err = UnknownVersion;

    /// Versions before 1.2 are not supported.
    fn from_str(name: &str) -> Result<Version, UnknownVersion> {
        match name {
            "VersionTLS10" | "VersionTLS11" | "VersionTLS12" => Ok(Version::Tls12),
            "VersionTLS13" => Ok(Version::Tls13),
            other => Err(UnknownVersion { name: other.to_owned() }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_post_quantum_key_exchange_comes_first_whatever_the_cipher_suites() {
        for names in [vec![], vec!["TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256".to_owned()]] {
            assert_eq!(provider(&names).unwrap().kx_groups[0].name(), rustls::NamedGroup::X25519MLKEM768);
        }
    }

    #[test]
    fn cipher_suites_are_selected_by_go_names() {
        for (names, left) in [
            (&[][..], Some(6)),
            (&["TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"], Some(1)),
            (&["TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305", "TLS_AES_128_GCM_SHA256"], Some(1)),
            (&["TLS_RSA_WITH_AES_128_CBC_SHA", "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384"], Some(1)),
            (&["TLS_RSA_WITH_AES_128_CBC_SHA"], None),
            (&["x"], None),
        ] {
            let names: Vec<String> = names.iter().map(|n| (*n).to_owned()).collect();
            let of_tls12 = |p: CryptoProvider| p.cipher_suites.iter().filter(|s| s.tls13().is_none()).count();
            assert_eq!(provider(&names).ok().map(of_tls12), left, "{names:?}");
        }
    }
}
