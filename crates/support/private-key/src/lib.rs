//! Parses PEM private keys in the formats PKCS #8, PKCS #1 (as kubeadm writes them) and SEC 1 (as k3s does).
//!
//! [`parse`] reads the keys that sign certificates and tokens. [`tls`] loads a TLS certificate with its key.

#![forbid(unsafe_code)]

mod p521_key;
pub mod tls;

use rcgen::{CertificateParams, CertifiedKey, KeyPair};
use x509::der::{self, oid, positive, sequence, tlv};
use x509::pem::Block;
use x509_parser::asn1_rs::{Any, FromDer};

const RSA: &[u64] = &[1, 2, 840, 113549, 1, 1, 1];
const ELLIPTIC: &[u64] = &[1, 2, 840, 10045, 2, 1];
const NULL: &[u8] = &[0x05, 0];
const P256: &[u64] = &[1, 2, 840, 10045, 3, 1, 7];
const P384: &[u64] = &[1, 3, 132, 0, 34];
/// The DER tag of the curve within an elliptic-curve private key (RFC 5915).
const EC_CURVE: u8 = 0xa0;
/// The DER tag of the public key within an elliptic-curve private key (RFC 5915).
const EC_PUBLIC_KEY: u8 = 0xa1;

/// Why no private key could be read from a PEM text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("it holds no private key in PEM, or a damaged one")]
    Missing,
    #[error("the key is protected by a passphrase; `openssl pkey` removes that")]
    Encrypted,
    #[error("the key is damaged, or not one of RSA (2048, 3072 or 4096 bits), P-256, P-384 and Ed25519")]
    Unusable,
}

/// Parses the first private key in a PEM text.
pub fn parse(pem: impl AsRef<[u8]>) -> Result<KeyPair, Error> {
    convert(key_blocks(pem.as_ref()).first().ok_or(Error::Missing)?)
}

/// Parses all private keys in a PEM text. Fails if there is none, or if any of them is encrypted or unusable.
pub fn parse_all(pem: impl AsRef<[u8]>) -> Result<Vec<KeyPair>, Error> {
    let blocks = key_blocks(pem.as_ref());
    if blocks.is_empty() {
        return Err(Error::Missing);
    }
    blocks.iter().map(convert).collect()
}

/// Makes a self-signed certificate for these names, with a new P-256 key.
pub fn self_signed(names: Vec<String>) -> Result<CertifiedKey<KeyPair>, rcgen::Error> {
    let signing_key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let cert = CertificateParams::new(names)?.self_signed(&signing_key)?;
    Ok(CertifiedKey { cert, signing_key })
}

/// Converts a P-256 or P-384 key in PEM to SEC 1, the form that client-go writes. Any other text is returned unchanged.
///
/// Kubeconfigs need this form: Java's fabric8 client takes every key for RSA unless its label is `EC PRIVATE KEY`.
pub fn for_kubeconfig(pem: &str) -> String {
    let sec1 = parse(pem).ok().and_then(|key| to_sec1(&key));
    sec1.map_or_else(|| pem.to_owned(), |der| x509::pem::encode("EC PRIVATE KEY", &der))
}

/// Encodes a P-256 or P-384 key as SEC 1 in DER; `None` for other keys.
fn to_sec1(key: &KeyPair) -> Option<Vec<u8>> {
    let curves = [(&rcgen::PKCS_ECDSA_P256_SHA256, P256), (&rcgen::PKCS_ECDSA_P384_SHA384, P384)];
    let (_, curve) = curves.into_iter().find(|(algorithm, _)| *algorithm == key.algorithm())?;

    // The key inside PKCS #8 lacks the curve, which Go and OpenSSL require.
    let secret = elliptic_secret(key.serialized_der())?;
    let public = tlv(der::BIT_STRING, &[&[0], key.public_key_raw()].concat());
    Some(sequence(&[
        &positive(&[1]),
        &tlv(der::OCTET_STRING, secret),
        &tlv(EC_CURVE, &oid(curve)),
        &tlv(EC_PUBLIC_KEY, &public),
    ]))
}

/// Extracts the private scalar from an elliptic-curve key in DER, either PKCS #8 or SEC 1.
fn elliptic_secret(key: &[u8]) -> Option<&[u8]> {
    octets_at(octets_at(key, 2).unwrap_or(key), 1)
}

/// Returns the content of the member at `index` of a DER sequence; `None` if that member is missing or no octet string.
fn octets_at(sequence: &[u8], index: usize) -> Option<&[u8]> {
    let mut rest = Any::from_der(sequence).ok()?.1.data;
    for _ in 0..index {
        rest = Any::from_der(rest).ok()?.0;
    }

    let member = Any::from_der(rest).ok()?.1;
    (rest.first() == Some(&der::OCTET_STRING)).then_some(member.data)
}

/// Returns the PEM blocks that hold private keys. Tolerates indentation, and the ways in which Windows saves text.
fn key_blocks(pem: &[u8]) -> Vec<Block> {
    let text = text_file::decode_lossy(pem);
    let lines: Vec<&str> = text.lines().map(str::trim).collect();
    let mut blocks = x509::pem::blocks(&lines.join("\n"));
    blocks.retain(|block| block.label.ends_with("PRIVATE KEY"));
    blocks
}

/// Parses the private key in one PEM block, in any of the three formats.
fn convert(block: &Block) -> Result<KeyPair, Error> {
    if block.has_headers || block.label == "ENCRYPTED PRIVATE KEY" {
        return Err(Error::Encrypted);
    }

    let wrapped = |algorithm: &[u64], parameters: &[u8]| {
        let algorithm = sequence(&[&oid(algorithm), parameters]);
        sequence(&[&positive(&[0]), &algorithm, &tlv(der::OCTET_STRING, &block.der)])
    };
    let read = |pkcs8: &[u8]| KeyPair::try_from(pkcs8).ok();

    // Like Go, detect the format from the content: some tools put one format under the label of another.
    read(&block.der)
        .or_else(|| read(&wrapped(RSA, NULL)))
        .or_else(|| [P256, P384].into_iter().find_map(|curve| read(&wrapped(ELLIPTIC, &oid(curve)))))
        .ok_or(Error::Unusable)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    pub fn shell(script: &str, key: &str) -> String {
        let output = Command::new("sh").args(["-c", script]).env("KEY", key).output().unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    #[test]
    fn every_usual_form_gives_the_key_that_openssl_reads() {
        if !prerequisites::program("openssl") {
            return;
        }
        for command in [
            "openssl genrsa -traditional 2048",
            "openssl genrsa 2048",
            "openssl ecparam -genkey -name prime256v1",
            "openssl ecparam -genkey -name secp384r1 -noout",
            "openssl genpkey -algorithm ec -pkeyopt ec_paramgen_curve:P-256",
            "openssl genpkey -algorithm ed25519",
        ] {
            let key = shell(command, "");
            let public = shell(r#"echo "$KEY" | openssl pkey -pubout"#, &key);
            let from_windows = format!("\u{feff}{}", key.replace('\n', "\r\n"));
            let mislabelled = key.replace(" RSA PRIVATE", " PRIVATE").replace(" EC PRIVATE", " PRIVATE");
            for text in [&key, &from_windows, &mislabelled, &format!("{public}{key}")] {
                assert_eq!(parse(text).unwrap().public_key_pem(), public, "{command}");
            }
            let utf16: Vec<u8> = from_windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
            assert_eq!(parse(utf16).unwrap().public_key_pem(), public, "{command}");
            assert_eq!(parse_all(key.repeat(2)).unwrap().len(), 2);
        }
    }

    #[test]
    fn an_elliptic_key_for_a_kubeconfig_is_written_as_openssl_and_go_write_it() {
        if !prerequisites::program("openssl") {
            return;
        }
        for algorithm in [&rcgen::PKCS_ECDSA_P256_SHA256, &rcgen::PKCS_ECDSA_P384_SHA384] {
            let key = KeyPair::generate_for(algorithm).unwrap().serialize_pem();
            let sec1 = shell(r#"echo "$KEY" | openssl ec"#, &key);

            assert_eq!(for_kubeconfig(&key), sec1);
            assert_eq!(for_kubeconfig(&sec1), sec1);
        }

        let other = KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap().serialize_pem();
        assert_eq!(for_kubeconfig(&other), other);
    }

    #[test]
    fn a_refusal_names_its_cause() {
        if !prerequisites::program("openssl") {
            return;
        }
        for (command, error) in [
            ("openssl genrsa -traditional -aes128 -passout pass:word 1024", Error::Encrypted),
            ("openssl genpkey -algorithm ed25519 -aes128 -pass pass:word", Error::Encrypted),
            ("openssl genrsa 1024", Error::Unusable),
            ("openssl ecparam -name prime256v1", Error::Missing),
        ] {
            assert_eq!(parse(shell(command, "")).err(), Some(error), "{command}");
        }
    }
}
