use std::process::Command;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::AlgorithmFamily;
use serde_json::{Value, json};

use super::*;

const SECRET: &[u8] = b"secret";

/// A directory with a key pair from OpenSSL, in the files `private` and `public`.
struct Keys(tempfile::TempDir);

impl Keys {
    fn generate(kind: &str) -> Keys {
        let keys = Keys(tempfile::tempdir().unwrap());
        keys.run(&format!("openssl genpkey -algorithm {kind} -out private"));
        keys.run("openssl pkey -in private -pubout -out public");
        keys
    }

    fn run(&self, script: &str) -> Vec<u8> {
        let output = Command::new("sh").args(["-c", script]).current_dir(&self.0).output().unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
        output.stdout
    }

    fn load(&self, algorithm: Algorithm) -> (EncodingKey, DecodingKey) {
        let (private, public) = (self.run("cat private"), self.run("cat public"));
        let (signing, verifying) = match algorithm.family() {
            AlgorithmFamily::Hmac => (EncodingKey::from_secret(SECRET), DecodingKey::from_secret(SECRET)),
            AlgorithmFamily::Rsa => (EncodingKey::from_rsa_pem(&private), DecodingKey::from_rsa_pem(&public)),
            AlgorithmFamily::Ec => (EncodingKey::from_ec_pem(&private), DecodingKey::from_ec_pem(&public)),
            AlgorithmFamily::Ed => (EncodingKey::from_ed_pem(&private), DecodingKey::from_ed_pem(&public)),
        };
        (signing.unwrap(), verifying.unwrap())
    }
}

/// Converts an ECDSA signature from OpenSSL's DER to the two numbers of `width` bytes that tokens have.
fn with_fixed_width(der: &[u8], width: usize) -> Vec<u8> {
    let (r, rest) = der[4..].split_at(der[3].into());
    let pad = |number: &[u8]| [&vec![0; width], number].concat().split_off(number.len());
    [pad(r), pad(&rest[2..])].concat()
}

#[test]
fn every_algorithm_verifies_its_own_tokens_and_the_signatures_of_openssl() {
    if !prerequisites::program("openssl") {
        return;
    }
    let rsa = Keys::generate("rsa");
    let p256 = Keys::generate("ec -pkeyopt ec_paramgen_curve:P-256");
    let p384 = Keys::generate("ec -pkeyopt ec_paramgen_curve:P-384");
    let ed25519 = Keys::generate("ed25519");

    let (hmac, sign) = ("-binary -hmac secret", "-sign private");
    let pss = "-sign private -sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:digest";
    let digest = |bits: u32, options: &str| format!("dgst -sha{bits} {options} message");
    for (algorithm, keys, command) in [
        (Algorithm::HS256, &rsa, digest(256, hmac)),
        (Algorithm::HS384, &rsa, digest(384, hmac)),
        (Algorithm::HS512, &rsa, digest(512, hmac)),
        (Algorithm::RS256, &rsa, digest(256, sign)),
        (Algorithm::RS384, &rsa, digest(384, sign)),
        (Algorithm::RS512, &rsa, digest(512, sign)),
        (Algorithm::PS256, &rsa, digest(256, pss)),
        (Algorithm::PS384, &rsa, digest(384, pss)),
        (Algorithm::PS512, &rsa, digest(512, pss)),
        (Algorithm::ES256, &p256, digest(256, sign)),
        (Algorithm::ES384, &p384, digest(384, sign)),
        (Algorithm::EdDSA, &ed25519, "pkeyutl -sign -rawin -inkey private -in message".to_owned()),
    ] {
        let (signing, verifying) = keys.load(algorithm);
        let claims = json!({"sub": "reader", "exp": u32::MAX});
        let token = encode(&Header::new(algorithm), &claims, &signing).unwrap();
        assert_eq!(decode::<Value>(&token, &verifying, &Validation::new(algorithm)).unwrap(), claims);

        let signature = keys.run(&format!("printf hello >message && openssl {command}"));
        let signature = URL_SAFE_NO_PAD.encode(match algorithm {
            Algorithm::ES256 => with_fixed_width(&signature, 32),
            Algorithm::ES384 => with_fixed_width(&signature, 48),
            _ => signature,
        });
        assert!(has_signed(&verifying, algorithm, "hello", &signature), "{algorithm:?}");
        assert!(!has_signed(&verifying, algorithm, "other", &signature), "{algorithm:?}");
        assert!(!has_signed(&verifying, algorithm, "hello", ""), "{algorithm:?}");
    }
}

#[test]
fn a_public_key_is_not_accepted_as_the_secret_of_an_hmac() {
    let public = [4; 65];
    let secret = EncodingKey::from_secret(&public).unwrap();
    let token = encode(&Header::new(Algorithm::HS256), &json!({}), &secret).unwrap();
    let (message, signature) = token.rsplit_once('.').unwrap();

    assert!(has_signed(&DecodingKey::from_secret(&public).unwrap(), Algorithm::HS256, message, signature));
    assert!(!has_signed(&DecodingKey::from_ec_der(&public), Algorithm::HS256, message, signature));
}

#[test]
fn a_key_that_cannot_sign_is_named_as_the_cause() {
    let damaged = EncodingKey::from_ec_der(b"damaged");

    let error = encode(&Header::new(Algorithm::ES256), &json!({}), &damaged).unwrap_err();

    assert!(error.to_string().contains("the key is damaged, or cannot sign by ES256"), "{error}");
}
