//! TLS keys on the curve P-521, which ring lacks.

use std::fmt;

use p521::ecdsa::signature::RandomizedSigner;
use p521::ecdsa::{self, Signature, VerifyingKey};
use p521::elliptic_curve::common::getrandom::SysRng;
use rustls::sign::{Signer, SigningKey};
use rustls::{SignatureAlgorithm, SignatureScheme};

const SCHEME: SignatureScheme = SignatureScheme::ECDSA_NISTP521_SHA512;

#[derive(Clone)]
pub struct P521Key(ecdsa::SigningKey);

impl P521Key {
    /// `None` unless `key`, in DER, is on this curve and has the public point `public`.
    pub fn matching(key: &[u8], public: &[u8]) -> Option<P521Key> {
        let expected = VerifyingKey::from_sec1_bytes(public).ok()?;
        let key = ecdsa::SigningKey::from_slice(crate::elliptic_secret(key)?).ok()?;
        (VerifyingKey::from(&key).as_affine() == expected.as_affine()).then_some(P521Key(key))
    }
}

impl fmt::Debug for P521Key {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("P521Key")
    }
}

impl SigningKey for P521Key {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        offered.contains(&SCHEME).then(|| Box::new(self.clone()) as Box<dyn Signer>)
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::ECDSA
    }
}

impl Signer for P521Key {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rustls::Error> {
        let signed = self.0.try_sign_with_rng(&mut SysRng, message);
        let signature: Signature = signed.map_err(|error| rustls::Error::General(error.to_string()))?;
        Ok(signature.to_der().as_bytes().to_vec())
    }

    fn scheme(&self) -> SignatureScheme {
        SCHEME
    }
}
