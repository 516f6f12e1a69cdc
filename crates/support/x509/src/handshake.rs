//! The signature by which a TLS peer proves that it holds its certificate's key.

use rustls::client::danger::HandshakeSignatureValid;
use rustls::{CertificateError, DigitallySignedStruct, SignatureScheme};

use crate::Error;
use crate::chain::parsed;
use crate::signature::{self, Algorithm, Hash, KeyType, Strength};

/// The schemes that peers may sign with, and the key that TLS 1.3 demands for each; it has no use for the last three.
const SCHEMES: [(SignatureScheme, Algorithm, Option<KeyType>); 10] = [
    (SignatureScheme::ECDSA_NISTP256_SHA256, Algorithm::Ecdsa(Hash::Sha256), Some(KeyType::P256)),
    (SignatureScheme::ECDSA_NISTP384_SHA384, Algorithm::Ecdsa(Hash::Sha384), Some(KeyType::P384)),
    (SignatureScheme::ECDSA_NISTP521_SHA512, Algorithm::Ecdsa(Hash::Sha512), Some(KeyType::P521)),
    (SignatureScheme::ED25519, Algorithm::Ed25519, Some(KeyType::Ed25519)),
    (SignatureScheme::RSA_PSS_SHA512, Algorithm::RsaPss(Hash::Sha512), Some(KeyType::Rsa)),
    (SignatureScheme::RSA_PSS_SHA384, Algorithm::RsaPss(Hash::Sha384), Some(KeyType::Rsa)),
    (SignatureScheme::RSA_PSS_SHA256, Algorithm::RsaPss(Hash::Sha256), Some(KeyType::Rsa)),
    (SignatureScheme::RSA_PKCS1_SHA512, Algorithm::Rsa(Hash::Sha512), None),
    (SignatureScheme::RSA_PKCS1_SHA384, Algorithm::Rsa(Hash::Sha384), None),
    (SignatureScheme::RSA_PKCS1_SHA256, Algorithm::Rsa(Hash::Sha256), None),
];

/// Implements the methods that rustls' verifiers of clients and of servers have in common.
///
/// The optional argument is a function that takes the verifier and then the arguments of [`verify`], which it replaces.
#[macro_export]
macro_rules! handshake_signatures {
    () => {
        $crate::handshake_signatures!(|_, message, certificate, signed, tls13| {
            $crate::handshake::verify(message, certificate, signed, tls13)
        });
    };
    ($verify:expr) => {
        $crate::handshake_signatures!($verify, verify_tls12_signature, false);
        $crate::handshake_signatures!($verify, verify_tls13_signature, true);

        fn supported_verify_schemes(&self) -> Vec<rustls::SignatureScheme> {
            $crate::handshake::schemes()
        }
    };
    ($verify:expr, $method:ident, $tls13:literal) => {
        fn $method(
            &self,
            message: &[u8],
            certificate: &rustls::pki_types::CertificateDer<'_>,
            signed: &rustls::DigitallySignedStruct,
        ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
            $verify(self, message, &certificate[..], signed, $tls13)
        }
    };
}

/// The schemes that [`verify`] knows.
pub fn schemes() -> Vec<SignatureScheme> {
    SCHEMES.iter().map(|(scheme, ..)| *scheme).collect()
}

/// Verifies the signature of a handshake. Unlike the TLS library, it knows certificates of version 1.
pub fn verify(
    message: &[u8],
    certificate: &[u8],
    signed: &DigitallySignedStruct,
    tls13: bool,
) -> Result<HandshakeSignatureValid, rustls::Error> {
    check(message, certificate, signed, tls13).map_err(refusal)
}

pub(crate) fn refusal(error: Error) -> rustls::Error {
    rustls::Error::InvalidCertificate(match error {
        Error::Expired => CertificateError::Expired,
        Error::WrongUsage => CertificateError::InvalidPurpose,
        Error::CriticalExtension => CertificateError::UnhandledCriticalExtension,
        Error::UnknownAuthority | Error::NameConstraint | Error::Policy => CertificateError::UnknownIssuer,
        Error::UnknownAlgorithm | Error::WrongSignature(_) => CertificateError::BadSignature,
        Error::NoRequest | Error::NoCertificate | Error::Malformed(_) => CertificateError::BadEncoding,
    })
}

fn check(
    message: &[u8],
    certificate: &[u8],
    signed: &DigitallySignedStruct,
    tls13: bool,
) -> Result<HandshakeSignatureValid, Error> {
    let certificate = parsed(certificate)?;
    let key = certificate.public_key();
    let (_, algorithm, key_type) =
        SCHEMES.into_iter().find(|(scheme, ..)| *scheme == signed.scheme).ok_or(Error::UnknownAlgorithm)?;
    if tls13 && key_type != Some(KeyType::of(key)?) {
        return Err(Error::UnknownAlgorithm);
    }
    signature::verify(key, algorithm, Strength::Current, message, signed.signature())?;
    Ok(HandshakeSignatureValid::assertion())
}
