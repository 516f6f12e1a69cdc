//! Parses PEM private keys in the formats PKCS #8, PKCS #1 (as kubeadm writes them) and SEC 1 (as k3s does).
//!
//! [`parse`] reads the keys that sign certificates and tokens. [`tls`] loads a TLS certificate with its key.

#![forbid(unsafe_code)]

pub mod tls;

use rcgen::{CertificateParams, CertifiedKey, KeyPair, SignatureAlgorithm};
use rustls::pki_types::PrivateKeyDer;
use x509::KeyKind;
use x509::der::{self, oid, positive, sequence, tlv};
use x509::pem::Block;
use x509_parser::asn1_rs::{Any, FromDer};

const RSA: &[u64] = &[1, 2, 840, 113549, 1, 1, 1];
const ELLIPTIC: &[u64] = &[1, 2, 840, 10045, 2, 1];
const NULL: &[u8] = &[0x05, 0];
const P256: &[u64] = &[1, 2, 840, 10045, 3, 1, 7];
const P384: &[u64] = &[1, 3, 132, 0, 34];
const P521: &[u64] = &[1, 3, 132, 0, 35];
/// The curves, each with the algorithm of its keys.
static CURVES: [(&[u64], &SignatureAlgorithm); 3] = [
    (P256, &rcgen::PKCS_ECDSA_P256_SHA256),
    (P384, &rcgen::PKCS_ECDSA_P384_SHA384),
    (P521, &rcgen::PKCS_ECDSA_P521_SHA512),
];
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
    #[error("the key is damaged, or not one of RSA (2048 to 8192 bits), P-256, P-384, P-521 and Ed25519")]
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

/// Makes a self-signed certificate for these names, with a new key.
pub fn self_signed(names: Vec<String>) -> Result<CertifiedKey<KeyPair>, rcgen::Error> {
    let signing_key = KeyPair::generate()?;
    let cert = CertificateParams::new(names)?.self_signed(&signing_key)?;
    Ok(CertifiedKey { cert, signing_key })
}

/// Converts an ECDSA key in PEM to SEC 1, the form that client-go writes. Any other text is returned unchanged.
///
/// Kubeconfigs need this form: Java's fabric8 client takes every key for RSA unless its label is `EC PRIVATE KEY`.
pub fn for_kubeconfig(pem: &str) -> String {
    let sec1 = parse(pem).ok().and_then(|key| to_sec1(&key));
    sec1.map_or_else(|| pem.to_owned(), |der| x509::pem::encode("EC PRIVATE KEY", &der))
}

/// Encodes an ECDSA key as SEC 1 in DER; `None` for other keys.
fn to_sec1(key: &KeyPair) -> Option<Vec<u8>> {
    let (curve, _) = CURVES.iter().find(|(_, algorithm)| *algorithm == key.algorithm())?;

    // The key inside PKCS #8 lacks the curve, which Go and OpenSSL require.
    let secret = octets_at(octets_at(key.serialized_der(), 2)?, 1)?;
    let public = tlv(der::BIT_STRING, &[&[0], key.public_key_raw()].concat());
    Some(sequence(&[
        &positive(&[1]),
        &tlv(der::OCTET_STRING, secret),
        &tlv(EC_CURVE, &oid(curve)),
        &tlv(EC_PUBLIC_KEY, &public),
    ]))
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
///
/// rcgen writes a key in the format in which it has read it, but always under the label of PKCS #8. So it gets only
/// that format.
fn convert(block: &Block) -> Result<KeyPair, Error> {
    if block.has_headers || block.label == "ENCRYPTED PRIVATE KEY" {
        return Err(Error::Encrypted);
    }

    // Like Go, detect the format from the content: some tools put one format under the label of another.
    let candidates = match PrivateKeyDer::try_from(&block.der[..]) {
        Ok(PrivateKeyDer::Pkcs8(_)) => vec![block.der.clone()],
        Ok(PrivateKeyDer::Pkcs1(_)) => vec![to_pkcs8(RSA, NULL, &block.der)],
        Ok(PrivateKeyDer::Sec1(_)) => {
            CURVES.iter().map(|(curve, _)| to_pkcs8(ELLIPTIC, &oid(curve), &block.der)).collect()
        }
        _ => Vec::new(),
    };
    let key = candidates.into_iter().find_map(|pkcs8| KeyPair::try_from(pkcs8).ok());

    // rcgen also reads ML-DSA keys, whose signatures the crate `x509` would not accept.
    key.filter(|key| KeyKind::of(key).is_ok()).ok_or(Error::Unusable)
}

/// Wraps a key of PKCS #1 or SEC 1 in PKCS #8.
fn to_pkcs8(algorithm: &[u64], parameters: &[u8], key: &[u8]) -> Vec<u8> {
    let algorithm = sequence(&[&oid(algorithm), parameters]);
    sequence(&[&positive(&[0]), &algorithm, &tlv(der::OCTET_STRING, key)])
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
            "openssl genrsa 2560",
            "openssl ecparam -genkey -name secp521r1",
            "openssl ecparam -genkey -name secp384r1 | openssl ec -no_public",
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

            // Unlike `openssl pkey`, this command reads only PKCS #8.
            let written = parse(&key).unwrap().serialize_pem();
            let read = shell(r#"echo "$KEY" | openssl pkcs8 -nocrypt | openssl pkey -pubout"#, &written);
            assert_eq!(read, public, "{command}");
        }
    }

    #[test]
    fn an_elliptic_key_for_a_kubeconfig_is_written_as_openssl_and_go_write_it() {
        if !prerequisites::program("openssl") {
            return;
        }
        for (_, algorithm) in CURVES {
            let key = KeyPair::generate_for(algorithm).unwrap().serialize_pem();
            let sec1 = shell(r#"echo "$KEY" | openssl ec"#, &key);

            assert_eq!(for_kubeconfig(&key), sec1);
            assert_eq!(for_kubeconfig(&sec1), sec1);
        }

        let other = KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap().serialize_pem();
        assert_eq!(for_kubeconfig(&other), other);
    }

    #[test]
    fn a_key_whose_signatures_cannot_be_verified_is_refused() {
        let key = KeyPair::generate_for(&rcgen::PKCS_ML_DSA_44).unwrap();

        assert_eq!(parse(key.serialize_pem()).err(), Some(Error::Unusable));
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
            ("openssl ecparam -genkey -name secp256k1", Error::Unusable),
            ("openssl ecparam -name prime256v1", Error::Missing),
        ] {
            assert_eq!(parse(shell(command, "")).err(), Some(error), "{command}");
        }
    }
}
