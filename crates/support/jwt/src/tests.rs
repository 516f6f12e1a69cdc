use std::process::Command;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::{Value, json};
use x509::der::{positive, sequence};

use super::*;

/// Each kind of key that upstream signs with: the arguments of `openssl` that make it, and its tokens' algorithm.
const KINDS: [(&str, &str); 5] = [
    ("genrsa -traditional 2048", "RS256"),
    ("genrsa 2560", "RS256"),
    ("ecparam -genkey -name prime256v1", "ES256"),
    ("ecparam -genkey -name secp384r1", "ES384"),
    ("genpkey -algorithm ec -pkeyopt ec_paramgen_curve:P-521", "ES512"),
];

/// A directory with a key from OpenSSL, in the file `private`.
struct Key(tempfile::TempDir);

impl Key {
    fn generate(arguments: &str) -> Key {
        let key = Key(tempfile::tempdir().unwrap());
        key.run(&format!("openssl {arguments} >private"));
        key
    }

    fn run(&self, script: &str) -> Vec<u8> {
        let output = Command::new("sh").args(["-c", script]).current_dir(&self.0).output().unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
        output.stdout
    }

    fn signing(&self) -> Result<SigningKey, Error> {
        SigningKey::from_pem(&self.run("cat private"))
    }

    fn verifying(&self) -> VerifyingKey {
        VerifyingKey::all_in(&self.run("openssl pkey -in private -pubout")).unwrap().remove(0)
    }
}

#[test]
fn every_kind_of_key_signs_tokens_that_openssl_and_its_published_key_verify() {
    if !prerequisites::program("openssl") {
        return;
    }
    for (arguments, algorithm) in KINDS {
        let key = Key::generate(arguments);

        let token = key.signing().unwrap().sign(&json!({"sub": "robot"})).unwrap();

        let parts: Vec<_> = token.split('.').map(|part| URL_SAFE_NO_PAD.decode(part).unwrap()).collect();
        let [header, claims, signature] = &parts[..] else { panic!("{token}") };
        let id = key.run("openssl pkey -in private -pubout -outform der | openssl dgst -sha256 -binary");
        let header: Value = serde_json::from_slice(header).unwrap();
        assert_eq!(header, json!({"alg": algorithm, "kid": URL_SAFE_NO_PAD.encode(id)}));
        assert_eq!(claims, br#"{"sub":"robot"}"#);

        let (message, _) = token.rsplit_once('.').unwrap();
        let published = VerifyingKey::from_jwk(key.verifying().jwk()).unwrap();
        assert_eq!(published.id, header["kid"]);
        assert!(published.verifies(algorithm, message.as_bytes(), signature), "{arguments}");
        assert!(!published.verifies(algorithm, b"other", signature), "{arguments}");
        for other in ["none", "HS256", "PS256", "RS256", "ES256", "ES384", "ES512"] {
            assert_eq!(
                published.verifies(other, message.as_bytes(), signature),
                other == algorithm,
                "{other}"
            );
        }

        // OpenSSL takes the two numbers of an ECDSA signature in DER.
        let (r, s) = signature.split_at(signature.len() / 2);
        let der =
            if algorithm == "RS256" { signature.clone() } else { sequence(&[&positive(r), &positive(s)]) };
        std::fs::write(key.0.path().join("signature"), der).unwrap();
        let bits = &algorithm[2..];
        key.run(&format!(
            "printf {message} | openssl dgst -sha{bits} -prverify private -signature signature"
        ));
    }
}

#[test]
fn an_rsa_key_verifies_every_padding_and_hash_of_openssl() {
    if !prerequisites::program("openssl") {
        return;
    }
    let key = Key::generate("genrsa 2048");

    for (family, options) in
        [("RS", ""), ("PS", "-sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:digest")]
    {
        for bits in [256, 384, 512] {
            let signature =
                key.run(&format!("printf hello | openssl dgst -sha{bits} -sign private {options}"));

            assert!(
                key.verifying().verifies(&format!("{family}{bits}"), b"hello", &signature),
                "{family}{bits}"
            );
        }
    }
}

#[test]
fn every_form_of_a_public_key_gives_the_same_key() {
    if !prerequisites::program("openssl") {
        return;
    }
    let key = Key::generate("genrsa 2048");
    let forms =
        "cat private; openssl rsa -in private -RSAPublicKey_out; openssl req -x509 -key private -subj /CN=a";

    let read: Vec<_> = VerifyingKey::all_in(&key.run(forms)).unwrap().iter().map(VerifyingKey::jwk).collect();

    assert_eq!(read, vec![key.verifying().jwk(); 3]);
}

#[test]
fn a_refusal_names_its_cause() {
    if !prerequisites::program("openssl") {
        return;
    }
    let edwards = Key::generate("genpkey -algorithm ed25519");
    let koblitz = Key::generate("ecparam -genkey -name secp256k1").run("openssl pkey -in private -pubout");

    assert_eq!(edwards.signing().err(), Some(Error::Unsupported));
    assert_eq!(VerifyingKey::all_in(&koblitz).err(), Some(Error::Unsupported));
    assert_eq!(VerifyingKey::all_in(b"text").err(), Some(Error::Missing));
    assert_eq!(
        VerifyingKey::all_in(x509::pem::encode("PUBLIC KEY", b"x").as_bytes()).err(),
        Some(Error::Damaged)
    );
}
