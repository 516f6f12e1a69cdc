//! Loads the certificate and key that a server or client presents.
//!
//! The loader of rustls refuses pairs that Go accepts: certificates of X.509 version 1, which a plain `openssl x509 -req`
//! makes, and keys under the label of another form.

use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::Arc;

use rustls::crypto::aws_lc_rs::sign::any_supported_type;
use rustls::pki_types::pem::{self, PemObject as _};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SigningKey};
use x509_parser::public_key::PublicKey;
use x509_parser::x509::SubjectPublicKeyInfo;

/// The sizes of the RSA keys with which aws-lc-rs signs.
const RSA_BITS: RangeInclusive<usize> = 2048..=8192;

/// Why a certificate and its key cannot be used. It never quotes their text.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("read {name}: {error}")]
    Unreadable { name: String, error: std::io::Error },
    #[error("{name}: {flaw}")]
    Unusable { name: String, flaw: &'static str },
    #[error("{name}: its RSA key has {bits} bits, but only 2048 to 8192 bits are supported")]
    RsaSize { name: String, bits: usize },
    #[error("{key} is not the key of {certificate}")]
    Mismatch { certificate: String, key: String },
}

/// A certificate chain or a key in PEM, with the name by which errors refer to it.
pub struct Pem {
    name: String,
    text: String,
}

impl Pem {
    pub fn new(name: impl Into<String>, content: impl Into<Vec<u8>>) -> Pem {
        Pem { name: name.into(), text: text_file::decode_lossy(&content.into()).into_owned() }
    }

    /// Reads the file that a flag or field names, such as `--tls-cert-file`. Errors name both.
    pub fn read(setting: &str, path: impl AsRef<Path>) -> Result<Pem, Error> {
        let name = format!("{setting} {}", path.as_ref().display());
        match std::fs::read(path) {
            Ok(content) => Ok(Pem::new(name, content)),
            Err(error) => Err(Error::Unreadable { name, error }),
        }
    }

    /// The text in UTF-8, without a byte-order mark.
    pub fn text(&self) -> &[u8] {
        self.text.as_bytes()
    }

    fn unusable(&self, flaw: &'static str) -> Error {
        Error::Unusable { name: self.name.clone(), flaw }
    }
}

/// Loads a chain and the key of its first certificate. Both may be the same text.
pub fn load(certificate: &Pem, key: &Pem) -> Result<Arc<CertifiedKey>, Error> {
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(certificate.text()).collect();
    let chain = chain.map_err(|error| certificate.unusable(describe(&error)))?;
    let first = chain.first().ok_or_else(|| certificate.unusable("it has no certificate in PEM format"))?;
    let (_, parsed) = x509_parser::parse_x509_certificate(first)
        .map_err(|_| certificate.unusable("its first certificate is damaged"))?;
    let public = parsed.public_key();

    let der = PrivateKeyDer::from_pem_slice(key.text()).map_err(|error| key.unusable(describe(&error)))?;
    let Some(signing) = signing_key(der.secret_der()) else {
        return Err(match rsa_bits(public).filter(|bits| !RSA_BITS.contains(bits)) {
            Some(bits) => Error::RsaSize { name: certificate.name.clone(), bits },
            None => key.unusable(
                "the key is damaged, or not one of RSA (2048 to 8192 bits), P-256, P-384, P-521 and Ed25519",
            ),
        });
    };
    if signing.public_key().is_some_and(|own| own.as_ref() != public.raw) {
        return Err(Error::Mismatch { certificate: certificate.name.clone(), key: key.name.clone() });
    }

    Ok(Arc::new(CertifiedKey::new(chain, signing)))
}

/// The size of an RSA key. `None` for other keys.
fn rsa_bits(public: &SubjectPublicKeyInfo<'_>) -> Option<usize> {
    let Ok(PublicKey::RSA(key)) = public.parsed() else { return None };
    let first = key.modulus.iter().position(|byte| *byte != 0)?;
    Some((key.modulus.len() - first) * 8 - key.modulus[first].leading_zeros() as usize)
}

fn signing_key(der: &[u8]) -> Option<Arc<dyn SigningKey>> {
    let forms =
        [PrivateKeyDer::Pkcs8(der.into()), PrivateKeyDer::Pkcs1(der.into()), PrivateKeyDer::Sec1(der.into())];
    forms.iter().find_map(|form| any_supported_type(form).ok())
}

/// The library's own messages list the bytes of the line at fault, which may hold a whole key.
fn describe(error: &pem::Error) -> &'static str {
    match error {
        pem::Error::MissingSectionEnd { .. } => {
            "its -----END line is missing, or is not on a line of its own"
        }
        pem::Error::IllegalSectionStart { .. } => {
            "its -----BEGIN line is malformed, or is not on a line of its own"
        }
        pem::Error::Base64Decode(_) => "the text between BEGIN and END is not base64",
        pem::Error::NoItemsFound => "it has no unencrypted private key in PEM format",
        _ => "it is not valid PEM",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::shell;

    /// Without extensions, OpenSSL before 3.2 makes a certificate of version 1.
    const CERTIFY: &str = r#"file=$(mktemp); trap 'rm "$file"' EXIT; echo "$KEY" >"$file"
        openssl req -new -key "$file" -subj /CN=a | openssl x509 -req -signkey "$file""#;

    fn load_texts(certificate: &str, key: &str) -> Result<(), String> {
        load(&Pem::new("crt", certificate), &Pem::new("key", key))
            .map(drop)
            .map_err(|error| error.to_string())
    }

    #[test]
    fn a_certificate_without_extensions_loads_with_every_usual_form_of_its_key() {
        if !prerequisites::program("openssl") {
            return;
        }
        for command in [
            "openssl genrsa -traditional 2048",
            "openssl genrsa 2560",
            "openssl ecparam -genkey -name prime256v1",
            "openssl ecparam -genkey -name secp521r1",
            "openssl genpkey -algorithm ec -pkeyopt ec_paramgen_curve:P-384",
            "openssl genpkey -algorithm ec -pkeyopt ec_paramgen_curve:P-521",
            "openssl genpkey -algorithm ed25519",
        ] {
            let key = shell(command, "");
            let certificate = shell(CERTIFY, &key);
            let mislabelled = key.replace(" RSA PRIVATE", " PRIVATE").replace(" EC PRIVATE", " PRIVATE");
            let both = format!("\u{feff}{certificate}{key}").replace('\n', "\r\n");

            for (certificate, key) in [(&certificate, &key), (&certificate, &mislabelled), (&both, &both)] {
                assert_eq!(load_texts(certificate, key), Ok(()), "{command}");
            }
        }
    }

    #[test]
    fn the_refusal_of_an_rsa_key_names_its_size() {
        if !prerequisites::program("openssl") {
            return;
        }
        let key = shell("openssl genrsa 1024", "");

        let error = load_texts(&shell(CERTIFY, &key), &key).unwrap_err();

        assert_eq!(error, "crt: its RSA key has 1024 bits, but only 2048 to 8192 bits are supported");
    }

    #[test]
    fn an_error_names_the_text_at_fault() {
        let own = rcgen::generate_simple_self_signed([]).unwrap();
        let certificate = own.cert.pem();
        let key = own.signing_key.serialize_pem();
        let other = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap().serialize_pem();

        for (certificate, key, want) in [
            (&key, &key, "crt: it has no certificate in PEM format"),
            (&certificate, &certificate, "key: it has no unencrypted private key in PEM format"),
            (&certificate, &other, "key is not the key of crt"),
        ] {
            assert_eq!(load_texts(certificate, key).unwrap_err(), want);
        }

        let missing = Pem::read("--key-file", "/does/not/exist").err().unwrap().to_string();
        assert!(missing.starts_with("read --key-file /does/not/exist: "), "{missing}");
    }
}
