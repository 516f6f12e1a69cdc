use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use time::Duration;

use super::*;

fn directory() -> (tempfile::TempDir, PathBuf) {
    let data_dir = tempfile::tempdir().unwrap();
    let directory = data_dir.path().join("pki");
    (data_dir, directory)
}

fn serving(directory: &Path) -> Pair {
    let names = ["localhost".to_owned()];
    let subject =
        Subject { common_name: "kube-apiserver", dns_names: &names, server: true, ..Subject::default() };
    Pki::open(directory).unwrap().leaf("apiserver", &subject).unwrap()
}

fn bundle(directory: &Path) -> String {
    Pki::open(directory).unwrap().ca_certificate().to_owned()
}

fn contents(directory: &Path) -> BTreeMap<PathBuf, Option<String>> {
    let paths = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    paths.map(|path| (path.clone(), std::fs::read_to_string(path).ok())).collect()
}

/// Whether a serving certificate verifies against `authorities`.
fn verifies(authorities: &str, chain: &Pair) -> bool {
    let read = |pem: &str| -> Vec<CertificateDer<'static>> {
        CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<_, _>>().unwrap()
    };
    let mut roots = rustls::RootCertStore::empty();
    read(authorities).into_iter().for_each(|certificate| roots.add(certificate).unwrap());
    let provider = std::sync::Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let verifier = rustls::client::WebPkiServerVerifier::builder_with_provider(roots.into(), provider);
    let chain = read(&chain.certificate);
    let name = ServerName::try_from("localhost").unwrap();
    verifier.build().unwrap().verify_server_cert(&chain[0], &chain[1..], &name, &[], UnixTime::now()).is_ok()
}

#[test]
fn leaf_certificates_are_reused_until_a_san_is_missing() {
    let (_data_dir, directory) = directory();
    let first = serving(&directory);
    assert!(serving(&directory) == first);
    let addresses = ["10.96.0.1".parse().unwrap()];
    let wider =
        Subject { common_name: "kube-apiserver", addresses: &addresses, server: true, ..Subject::default() };
    assert!(Pki::open(&directory).unwrap().leaf("apiserver", &wider).unwrap() != first);
}

#[test]
fn a_leaf_that_was_interrupted_between_its_files_is_reissued() {
    let (_data_dir, directory) = directory();
    serving(&directory);
    write_private(
        &directory.join("apiserver.key"),
        &KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap().serialize_pem(),
    )
    .unwrap();
    assert!(serving(&directory).matches());
}

#[test]
fn a_bundle_that_is_cut_short_after_its_first_certificate_is_named() {
    let (_data_dir, directory) = directory();
    serving(&directory);
    let path = directory.join("ca.crt");
    let first = std::fs::read_to_string(&path).unwrap();
    for length in [3, 20, first.len() / 2, first.len() - 4] {
        std::fs::write(&path, format!("{first}{}", &first[..length])).unwrap();
        let error = format!("{:#}", Pki::open(&directory).err().expect("a refusal"));
        assert!(error.contains("ca.crt is cut short"), "{length}: {error}");
    }
    std::fs::write(&path, format!("{first}{first}# the former CA\n")).unwrap();
    assert!(Pki::open(&directory).is_ok());
}

#[test]
fn an_unreadable_or_missing_authority_is_never_replaced() {
    let (_data_dir, directory) = directory();
    serving(&directory);
    Pki::open(&directory).unwrap().store_peer("s", [127, 0, 0, 1].into()).unwrap();
    let whole = contents(&directory);
    let names = [
        "ca.crt",
        "ca.key",
        "front-proxy-ca.crt",
        "front-proxy-ca.key",
        "etcd-ca.crt",
        "etcd-ca.key",
        "sa.key",
    ];
    for name in names {
        let path = directory.join(name);
        let refused = |how: &str| {
            let before = contents(&directory);
            let error = format!("{:#}", Pki::open(&directory).err().expect(how));
            assert!(error.contains(name) && contents(&directory) == before, "{name} {how}: {error}");
            assert!(shared(&directory).is_err(), "{name} {how}");
        };
        std::fs::remove_file(&path).unwrap();
        refused("is missing");
        std::os::unix::fs::symlink(directory.join("not-mounted/file"), &path).unwrap();
        refused("leads nowhere");
        write_private(&path, "").unwrap();
        refused("is empty");
        write_private(&path, &whole[&path].as_ref().unwrap()[..100]).unwrap();
        refused("is cut short");
        write_private(&path, whole[&path].as_ref().unwrap()).unwrap();
    }
    assert!(Pki::open(&directory).is_ok() && contents(&directory) == whole);
}

#[test]
fn a_lost_key_directory_does_not_start_a_new_cluster() {
    let (data_dir, directory) = directory();
    std::fs::write(data_dir.path().join("token"), "K10hash::abcdef.0123456789abcdef").unwrap();
    assert!(Pki::open(&directory).is_err());
    assert!(contents(&directory).is_empty());
}

#[test]
fn a_new_cluster_uses_the_ca_that_the_user_put_there() {
    let (_data_dir, directory) = directory();
    make_directory(&directory).unwrap();
    let own = Authority::Cluster.create().unwrap();
    files::commit(&directory, &own).unwrap();
    assert_eq!(Some(bundle(&directory)), own["ca.crt"]);
}

#[test]
fn every_earlier_ca_verifies_the_server_after_any_number_of_rotations() {
    let (_data_dir, directory) = directory();
    let first = serving(&directory);
    let mut earlier = Vec::new();
    for _ in 0..9 {
        earlier.push(certificate::blocks(&bundle(&directory)).remove(0));
        let locked = Locked::open(&directory).unwrap();
        let next = Authority::Cluster.successor(KeyKind::P384).unwrap();
        locked.commit(&Authority::Cluster.trust(&locked, &next).unwrap()).unwrap();
        locked.commit(&Authority::Cluster.promote(&locked, &next).unwrap()).unwrap();
        drop(locked);
        let now = serving(&directory);
        assert!(
            certificate::is_signed_by(&now.certificate, &next.certificate)
                && verifies(&bundle(&directory), &first)
        );
        assert!(earlier.iter().all(|ca| verifies(ca, &now)), "after {} rotations", earlier.len());
    }

    let locked = Locked::open(&directory).unwrap();
    locked.commit(&Authority::Cluster.drop_others(&locked).unwrap().unwrap()).unwrap();
    assert!(Authority::Cluster.drop_others(&locked).unwrap().is_none());
    drop(locked);
    assert!(verifies(&bundle(&directory), &serving(&directory)) && !verifies(&bundle(&directory), &first));
}

#[test]
fn a_servers_chain_fits_a_handshake_however_many_cas_are_trusted() {
    let (_data_dir, directory) = directory();
    let own = bundle(&directory);
    let earlier: Vec<Pair> = (0..100).map(|_| Authority::Cluster.successor(KeyKind::P384).unwrap()).collect();
    let bundle = own.clone() + &earlier.iter().map(|ca| ca.certificate.as_str()).collect::<String>();
    let keys: String = earlier.iter().map(|ca| ca.key.as_str()).collect();
    let state = [("ca.crt", bundle), (authority::PREVIOUS_KEYS, keys), (authority::VOUCHED, own.repeat(100))];
    let locked = Locked::open(&directory).unwrap();
    locked.commit(&state.map(|(name, text)| (name.to_owned(), Some(text))).into()).unwrap();
    let next = Authority::Cluster.successor(KeyKind::P384).unwrap();
    locked.commit(&Authority::Cluster.promote(&locked, &next).unwrap()).unwrap();
    drop(locked);
    let chain = serving(&directory);
    assert!(chain.certificate.len() < 64_000, "{} bytes", chain.certificate.len());
    assert!(verifies(&own, &chain));
}

#[test]
fn new_keys_are_on_the_default_curve() {
    let (_data_dir, directory) = directory();
    let pki = Pki::open(&directory).unwrap();
    let default = KeyPair::generate().unwrap().algorithm();

    for key in [&pki.ca.key, &pki.front_proxy_ca.key, &pki.service_account_key, &serving(&directory).key] {
        assert_eq!(private_key::parse(key).unwrap().algorithm(), default);
    }
}

#[test]
fn a_ca_of_any_kind_signs_and_its_successor_is_of_its_family() {
    let rsa = KeyKind::Rsa { bits: 3072 };
    let default = KeyKind::of(&KeyPair::generate().unwrap()).unwrap();

    for (own, wanted) in [
        (rsa, rsa),
        (KeyKind::P256, default),
        (KeyKind::P521, KeyKind::P521),
        (KeyKind::Ed25519, KeyKind::Ed25519),
    ] {
        let (_data_dir, directory) = directory();
        std::fs::create_dir(&directory).unwrap();
        let key = own.generate().unwrap();
        let ca = authority::params("own").self_signed(&key).unwrap().pem();
        let files =
            [("ca.crt".to_owned(), Some(ca.clone())), ("ca.key".to_owned(), Some(key.serialize_pem()))];
        Locked::open(&directory).unwrap().commit(&files.into()).unwrap();
        assert!(certificate::is_signed_by(&serving(&directory).certificate, &ca), "{own:?}");

        let locked = Locked::open(&directory).unwrap();
        let next = Authority::Cluster.successor(Authority::Cluster.key_kind(&locked).unwrap()).unwrap();
        locked.commit(&Authority::Cluster.promote(&locked, &next).unwrap()).unwrap();

        assert_eq!(Authority::Cluster.key_kind(&locked).unwrap(), wanted);
        drop(locked);
        assert!(verifies(&ca, &serving(&directory)), "{own:?}");
    }
}

#[test]
fn a_first_start_with_a_wrong_clock_heals() {
    let in_1970 = time::OffsetDateTime::UNIX_EPOCH - certificate::now() + Duration::minutes(1);
    for skew in [in_1970, Duration::hours(2), Duration::days(20_000)] {
        let (_data_dir, directory) = directory();
        certificate::SKEW.set(skew);
        serving(&directory);
        certificate::SKEW.set(Duration::ZERO);
        let ca = bundle(&directory);
        let leaf = serving(&directory);
        assert!(
            certificate::is_fresh(&ca) && certificate::is_fresh(&leaf.certificate) && verifies(&ca, &leaf),
            "{skew}"
        );
    }
}

#[test]
fn a_ca_that_is_not_valid_now_is_renewed_with_its_key() {
    for days in [-20_000, 1] {
        let (_data_dir, directory) = directory();
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let mut params = authority::params("isopod-ca");
        params.not_before = certificate::now() + Duration::days(days);
        params.not_after = params.not_before + Duration::days(3650);
        let old = params.self_signed(&key).unwrap().pem();
        make_directory(&directory).unwrap();
        write_private(&directory.join("ca.crt"), &old).unwrap();
        write_private(&directory.join("ca.key"), &key.serialize_pem()).unwrap();
        let new = bundle(&directory);
        assert!(certificate::is_fresh(&new) && new.ends_with(&old) && bundle(&directory) == new, "{days}");
        assert!(certificate::is_signed_by(&serving(&directory).certificate, &old));
    }
}

#[test]
fn a_server_that_joins_again_keeps_no_shared_file_that_the_cluster_lacks() {
    let (_data_dir, directory) = directory();
    let restored = shared(&directory).unwrap();
    let locked = Locked::open(&directory).unwrap();
    let later: Changes = [("later.json".to_owned(), Some("{}".to_owned()))].into();
    let (_, all) = generation::Generation::read(&locked).unwrap().next(&locked, later, Vec::new()).unwrap();
    locked.commit(&all).unwrap();
    drop(locked);
    assert!(directory.join("later.json").exists());
    adopt(&directory, &restored).unwrap();
    assert!(!directory.join("later.json").exists());
}
