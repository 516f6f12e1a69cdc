//! The public keys that verify tokens, from PEM and as JSON Web Keys (RFC 7517).

use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::signature::{self, ParsedPublicKey, RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use rcgen::PublicKeyData as _;
use serde::Deserialize;
use serde_json::{Value, json};
use x509::KeyKind;
use x509_parser::pem::Pem;
use x509_parser::prelude::FromDer as _;
use x509_parser::public_key::RSAPublicKey;

use crate::Error;
use crate::curve::Curve;

/// The first byte of a point that has both its coordinates.
const UNCOMPRESSED: u8 = 4;

#[derive(Clone, Debug)]
pub struct VerifyingKey {
    /// The `kid` by which tokens name this key. It may be empty.
    pub id: String,
    public: Public,
}

#[derive(Clone, Debug)]
enum Public {
    /// The numbers have no leading zeros.
    Rsa(RsaPublicKeyComponents<Vec<u8>>),
    /// The point is uncompressed, and on the curve.
    Ecdsa { curve: &'static Curve, point: Vec<u8> },
}

/// The members of a JSON Web Key that describe a public key.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Jwk {
    kty: String,
    kid: String,
    crv: String,
    n: String,
    e: String,
    x: String,
    y: String,
}

impl VerifyingKey {
    /// Reads every key in a PEM text. Private keys and certificates give their public half.
    pub fn all_in(pem: &[u8]) -> Result<Vec<VerifyingKey>, Error> {
        let text = text_file::decode_lossy(pem);

        let mut keys = Vec::new();
        for block in Pem::iter_from_buffer(text.as_bytes()) {
            let block = block.map_err(|_| Error::Damaged)?;
            if block.label != "EC PARAMETERS" {
                keys.push(VerifyingKey::from_spki(&spki_of(&block)?)?);
            }
        }
        if keys.is_empty() { Err(Error::Missing) } else { Ok(keys) }
    }

    /// Reads a SubjectPublicKeyInfo, whose hash becomes the key's ID, as in upstream.
    pub(crate) fn from_spki(spki: &[u8]) -> Result<VerifyingKey, Error> {
        let key = x509::PublicKey::parse(spki).map_err(|error| match error {
            x509::Error::UnknownAlgorithm => Error::Unsupported,
            _ => Error::Damaged,
        })?;

        let public = match key.kind {
            KeyKind::Rsa { .. } => {
                let (_, numbers) = RSAPublicKey::from_der(key.bytes()).map_err(|_| Error::Damaged)?;
                Public::rsa(numbers.modulus, numbers.exponent)
            }
            kind => {
                let curve = Curve::of(kind).ok_or(Error::Unsupported)?;
                Public::ecdsa(curve, key.bytes().to_vec()).ok_or(Error::Damaged)?
            }
        };
        Ok(VerifyingKey { id: URL_SAFE_NO_PAD.encode(digest(&SHA256, spki)), public })
    }

    /// Reads a JSON Web Key. `None` if it is damaged, or if no supported algorithm uses its type.
    pub fn from_jwk(value: Value) -> Option<VerifyingKey> {
        let jwk: Jwk = serde_json::from_value(value).ok()?;

        let public = match jwk.kty.as_str() {
            "RSA" => {
                Public::rsa(&URL_SAFE_NO_PAD.decode(&jwk.n).ok()?, &URL_SAFE_NO_PAD.decode(&jwk.e).ok()?)
            }
            "EC" => {
                let curve = Curve::named(&jwk.crv)?;
                let point = [vec![UNCOMPRESSED], coordinate(curve, &jwk.x)?, coordinate(curve, &jwk.y)?];
                Public::ecdsa(curve, point.concat())?
            }
            _ => return None,
        };
        Some(VerifyingKey { id: jwk.kid, public })
    }

    /// The key as a JSON Web Key.
    pub fn jwk(&self) -> Value {
        let mut jwk = json!({"use": "sig", "kid": self.id, "alg": self.algorithm()});
        match &self.public {
            Public::Rsa(numbers) => {
                jwk["kty"] = json!("RSA");
                jwk["n"] = json!(URL_SAFE_NO_PAD.encode(&numbers.n));
                jwk["e"] = json!(URL_SAFE_NO_PAD.encode(&numbers.e));
            }
            Public::Ecdsa { curve, point } => {
                let (x, y) = point[1..].split_at(curve.coordinate_bytes);
                jwk["kty"] = json!("EC");
                jwk["crv"] = json!(curve.name);
                jwk["x"] = json!(URL_SAFE_NO_PAD.encode(x));
                jwk["y"] = json!(URL_SAFE_NO_PAD.encode(y));
            }
        }
        jwk
    }

    /// The algorithm by which this key's private half signs service account tokens, such as `ES384`.
    pub fn algorithm(&self) -> &'static str {
        self.curve().map_or("RS256", |curve| curve.algorithm)
    }

    /// `None` for an RSA key.
    pub(crate) fn curve(&self) -> Option<&'static Curve> {
        match self.public {
            Public::Rsa(_) => None,
            Public::Ecdsa { curve, .. } => Some(curve),
        }
    }

    /// Whether this key has signed `message` by `algorithm`, a token's `alg`. An algorithm for other keys never passes.
    pub fn verifies(&self, algorithm: &str, message: &[u8], signature: &[u8]) -> bool {
        match &self.public {
            Public::Rsa(numbers) => {
                rsa_scheme(algorithm).is_some_and(|scheme| numbers.verify(scheme, message, signature).is_ok())
            }
            Public::Ecdsa { curve, point } => {
                algorithm == curve.algorithm
                    && UnparsedPublicKey::new(curve.verification, point).verify(message, signature).is_ok()
            }
        }
    }
}

impl Public {
    fn rsa(modulus: &[u8], exponent: &[u8]) -> Public {
        let [n, e] =
            [modulus, exponent].map(|number| number.iter().copied().skip_while(|byte| *byte == 0).collect());
        Public::Rsa(RsaPublicKeyComponents { n, e })
    }

    fn ecdsa(curve: &'static Curve, point: Vec<u8>) -> Option<Public> {
        let is_uncompressed = point.len() == 1 + 2 * curve.coordinate_bytes && point[0] == UNCOMPRESSED;
        let is_valid = is_uncompressed && ParsedPublicKey::new(curve.verification, &point).is_ok();
        is_valid.then_some(Public::Ecdsa { curve, point })
    }
}

fn rsa_scheme(algorithm: &str) -> Option<&'static RsaParameters> {
    Some(match algorithm {
        "RS256" => &signature::RSA_PKCS1_2048_8192_SHA256,
        "RS384" => &signature::RSA_PKCS1_2048_8192_SHA384,
        "RS512" => &signature::RSA_PKCS1_2048_8192_SHA512,
        "PS256" => &signature::RSA_PSS_2048_8192_SHA256,
        "PS384" => &signature::RSA_PSS_2048_8192_SHA384,
        "PS512" => &signature::RSA_PSS_2048_8192_SHA512,
        _ => return None,
    })
}

/// Decodes a coordinate of a JSON Web Key to its full width. Some issuers leave out its leading zeros.
fn coordinate(curve: &Curve, text: &str) -> Option<Vec<u8>> {
    let bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
    let missing = curve.coordinate_bytes.checked_sub(bytes.len())?;
    Some([vec![0; missing], bytes].concat())
}

/// The SubjectPublicKeyInfo of the key in a PEM block.
fn spki_of(block: &Pem) -> Result<Vec<u8>, Error> {
    use x509::der::{BIT_STRING, oid, sequence, tlv};
    const RSA: &[u64] = &[1, 2, 840, 113549, 1, 1, 1];
    const NULL: &[u8] = &[0x05, 0];

    Ok(match block.label.as_str() {
        "PUBLIC KEY" => block.contents.clone(),
        "RSA PUBLIC KEY" => {
            let bits = tlv(BIT_STRING, &[&[0], &block.contents[..]].concat());
            sequence(&[&sequence(&[&oid(RSA), NULL]), &bits])
        }
        "CERTIFICATE" => block.parse_x509().map_err(|_| Error::Damaged)?.public_key().raw.to_vec(),
        label => private_key::parse(x509::pem::encode(label, &block.contents))?.subject_public_key_info(),
    })
}
