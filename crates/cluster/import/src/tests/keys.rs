//! Keys in k3s' forms and places.

use pki::Pki;
use pki::authority::Authority;
use pki::certificate::{blocks, is_signed_by};
use pki::files::Locked;

use super::shell;
use crate::Keys;

const K3S: &str = r#"
mkdir cred tls; cd tls
key() { openssl ecparam -name prime256v1 -genkey -noout; }
ca() { key >$1.key; openssl req -x509 -key $1.key -subj /CN=k3s-$1@1 -days 3650 -out $1.crt ${2:+-addext $2}; }
ca server-ca; ca client-ca; ca request-header-ca
ca serving-kube-apiserver subjectAltName=DNS:localhost,IP:::1
echo '{"metadata": {"annotations": {"listener.cattle.io/cn-k.example": "k.example"}}}' >dynamic-cert.json
(key; key) >service.key
"#;

#[test]
fn the_client_ca_vouches_only_for_clients_on_every_server_until_it_is_revoked() {
    if !prerequisites::program("openssl") {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    let text = |name: &str| std::fs::read_to_string(path(name)).unwrap();
    shell(directory.path(), K3S);

    let keys = Keys::k3s(directory.path()).unwrap();
    assert_eq!(keys.tls_sans, ["::1", "k.example", "localhost"]);
    for _ in 0..2 {
        keys.install(&path("first")).unwrap();
    }

    pki::adopt(&path("joined"), &pki::shared(&path("first")).unwrap()).unwrap();
    let open = || Pki::open(&path("joined")).unwrap();
    assert_eq!(open().trusted_cas(), text("tls/server-ca.crt"));
    assert!(is_signed_by(&open().admin().unwrap().certificate, &text("tls/server-ca.crt")));
    assert_eq!(blocks(open().service_account_public_keys().unwrap()).len(), 2);
    assert_eq!(
        open().holders().adopted_admins,
        ["system:admin", "system:apiserver", "system:k3s-supervisor"]
    );

    let lock = || Locked::open(&path("joined")).unwrap();
    let rotation = Authority::Cluster
        .promote(&lock(), &Authority::Cluster.successor(pki::KeyKind::P384).unwrap())
        .unwrap();
    lock().commit(&rotation).unwrap();
    assert!(open().client_cas().contains(&text("tls/client-ca.crt")));

    let revocation = Authority::Cluster.drop_others(&lock()).unwrap().unwrap();
    lock().commit(&revocation).unwrap();
    assert_eq!(blocks(&open().client_cas()).len(), 1);
    assert!(keys.install(&path("joined")).is_err());
}

#[test]
fn keys_of_every_kind_that_upstream_signs_with_are_adopted() {
    if !prerequisites::program("openssl") {
        return;
    }
    for generate in ["ecparam -name secp384r1 -genkey", "ecparam -name secp521r1 -genkey", "genrsa 2560"] {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        shell(directory.path(), &K3S.replace("ecparam -name prime256v1 -genkey -noout", generate));

        Keys::k3s(directory.path()).unwrap().install(&path("pki")).unwrap();

        let pki = Pki::open(&path("pki")).unwrap();
        let ca = std::fs::read_to_string(path("tls/server-ca.crt")).unwrap();
        assert!(is_signed_by(&pki.admin().unwrap().certificate, &ca), "{generate}");
        assert_eq!(blocks(pki.service_account_public_keys().unwrap()).len(), 2, "{generate}");
    }
}

#[test]
fn keys_that_would_not_work_or_would_admit_more_are_refused() {
    if !prerequisites::program("openssl") {
        return;
    }
    for (change, want) in [
        ("rm server-ca.key", "external CA"),
        ("key >server-ca.key", "is not the key of"),
        ("openssl req -x509 -key server-ca.key -subj /DC=org/DC=example/CN=ca -out server-ca.crt", "repeats"),
        (": >client-ca.crt", "holds no certificate"),
        ("ca company; cat company.crt >>server-ca.crt", "trusts only for servers"),
        ("openssl genpkey -algorithm ed25519 >service.key", "RSA or ECDSA"),
        ("printf prepare-5f >../cred/encryption-state.json", "stage prepare"),
    ] {
        let directory = tempfile::tempdir().unwrap();
        shell(directory.path(), &format!("{K3S}{change}"));
        let error = format!("{:#}", Keys::k3s(directory.path()).unwrap_err());
        assert!(error.contains(want), "{error}");
    }
}

#[test]
fn a_kubeconfig_from_before_k3s_rotated_its_ca_still_trusts_the_server() {
    if !prerequisites::program("openssl") {
        return;
    }
    let rotation = "
        sign() { openssl req -x509 -key $1.key -subj /CN=k3s-$1@1 -CA $2.crt -CAkey $2.key; }
        ca server-old; ca server-root
        (sign server-ca server-root; cat server-root.crt; sign server-root server-old; cat server-old.crt) >server-ca.crt
        cat server-root.key >>server-ca.key";
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    shell(directory.path(), &format!("{K3S}{rotation}"));

    Keys::k3s(directory.path()).unwrap().install(&path("pki")).unwrap();
    let subject = pki::Subject { common_name: "server", ..Default::default() };
    let served = Pki::open(&path("pki")).unwrap().leaf("server", &subject).unwrap();
    std::fs::write(path("served"), served.certificate).unwrap();
    shell(
        directory.path(),
        "for ca in old root ca; do openssl verify -CAfile tls/server-$ca.crt -untrusted served served; done",
    );
}
