//! The curves of ECDSA, with their names and algorithms in RFC 7518.

use aws_lc_rs::signature::{self, EcdsaSigningAlgorithm, EcdsaVerificationAlgorithm};
use x509::KeyKind;

#[derive(Debug)]
pub struct Curve {
    kind: KeyKind,
    pub name: &'static str,
    /// A token's `alg`.
    pub algorithm: &'static str,
    pub coordinate_bytes: usize,
    pub signing: &'static EcdsaSigningAlgorithm,
    pub verification: &'static EcdsaVerificationAlgorithm,
}

static CURVES: [Curve; 3] = [
    Curve {
        kind: KeyKind::P256,
        name: "P-256",
        algorithm: "ES256",
        coordinate_bytes: 32,
        signing: &signature::ECDSA_P256_SHA256_FIXED_SIGNING,
        verification: &signature::ECDSA_P256_SHA256_FIXED,
    },
    Curve {
        kind: KeyKind::P384,
        name: "P-384",
        algorithm: "ES384",
        coordinate_bytes: 48,
        signing: &signature::ECDSA_P384_SHA384_FIXED_SIGNING,
        verification: &signature::ECDSA_P384_SHA384_FIXED,
    },
    Curve {
        kind: KeyKind::P521,
        name: "P-521",
        algorithm: "ES512",
        coordinate_bytes: 66,
        signing: &signature::ECDSA_P521_SHA512_FIXED_SIGNING,
        verification: &signature::ECDSA_P521_SHA512_FIXED,
    },
];

impl Curve {
    pub fn of(kind: KeyKind) -> Option<&'static Curve> {
        CURVES.iter().find(|curve| curve.kind == kind)
    }

    pub fn named(name: &str) -> Option<&'static Curve> {
        CURVES.iter().find(|curve| curve.name == name)
    }
}
