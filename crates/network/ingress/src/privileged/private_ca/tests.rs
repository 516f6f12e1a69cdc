use rustls::RootCertStore;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use serde_json::json;

use super::*;
use crate::config::claims::Claims;

const NOW: i64 = 1_900_000_000;
const DAY: i64 = 86_400;

/// An IngressClass with annotations such as `private-domains=lan; reserved-domains=true`.
fn class(annotations: &str) -> IngressClass {
    let pairs = annotations.split("; ").filter_map(|pair| pair.split_once('='));
    let annotations = pairs.map(|(key, value)| (format!("ingress.isopod.local/{key}"), value.to_owned()));
    let mut class = IngressClass::default();
    class.metadata.annotations = Some(annotations.collect());
    class
}

fn settings(annotations: &str) -> Settings {
    Settings::of([&class(annotations)])
}

fn names(annotations: &str) -> PrivateNames {
    PrivateNames::new(&settings(annotations), None, None)
}

fn stored(authority: &Authority) -> Secret {
    let mut secret = Secret::default();
    authority.write(&mut secret);
    secret
}

/// A new CA, after its way through the store.
fn authority(annotations: &str) -> Authority {
    Authority::read(&stored(&Authority::new(&names(annotations).listed, NOW).unwrap())).unwrap()
}

/// The Secret of a CA for `home.arpa` with only the narrow certificate. Its key was made for these tests, and nothing
/// trusts it.
fn narrow_secret() -> Secret {
    serde_json::from_str(include_str!("stored.json")).unwrap()
}

/// The Secret of a CA that was made without settings.
fn secret_of_first_use() -> Secret {
    let mut secret = Secret::default();
    secret.metadata.annotations =
        Some([("isopod.io/reserved-domains-by-default".into(), "true".into())].into());
    secret
}

/// Whether a client that trusts `root` accepts what `signer` signs for `host`.
fn is_accepted(root: &str, signer: &Authority, host: &str) -> bool {
    let der = |pem: &str| CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(der(root)).unwrap();
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider).build().unwrap();

    let (chain, _) = signer.sign(&[host.to_owned()], NOW).unwrap();
    let now = UnixTime::since_unix_epoch(Duration::from_secs(NOW.unsigned_abs()));
    verifier.verify_server_cert(&der(&chain), &[], &ServerName::try_from(host).unwrap(), &[], now).is_ok()
}

#[test]
fn devices_trust_a_new_ca_for_the_reserved_and_the_listed_domains_only() {
    let ca = authority("private-domains=Lab.Example.com., *.apps.lan");
    let root = &ca.for_devices().pem;
    for host in ["a.b.home.arpa", "nas.lan", "a.internal", "a.local", "a.corp", "a.home", "a.lab.example.com"]
    {
        assert!(is_accepted(root, &ca, host), "{host}");
    }
    for host in
        ["example.com", "bank.example", "myhome.arpa", "a.milan", "fritz.box", "192.0.2.1", "2001:db8::1"]
    {
        assert!(!is_accepted(root, &ca, host), "{host}");
    }
}

#[test]
fn nodes_get_a_certificate_for_exactly_the_list() {
    let mut ca = authority("");
    let imported = ca.for_devices().pem.clone();
    let listed = names("private-domains=git.lan; reserved-domains=true");
    assert!(ca.update(&listed, NOW).unwrap());

    assert_eq!(ca.narrow.domains, listed.listed);
    assert!(is_accepted(&ca.narrow.pem, &ca, "git.lan") && !is_accepted(&ca.narrow.pem, &ca, "nas.lan"));
    assert_eq!(ca.for_devices().pem, imported);

    let data = stored(&ca).data.unwrap();
    assert_eq!(data["tls.crt"].0, ca.narrow.pem.as_bytes());
    assert_eq!(data["devices.crt"].0, imported.as_bytes());
}

#[test]
fn a_narrow_ca_stays_as_it_is_until_it_is_widened() {
    let mut ca = Authority::read(&narrow_secret()).unwrap();
    let imported = ca.for_devices().pem.clone();
    assert_eq!(ca.name(), "Isopod private CA 1097fa298e32396e");
    assert!(!ca.update(&names("private-domains=home.arpa"), NOW).unwrap());

    let widened = names("private-domains=home.arpa; reserved-domains=true");
    assert!(ca.update(&widened, NOW).unwrap());
    let mut ca = Authority::read(&stored(&ca)).unwrap();
    assert!(!ca.update(&widened, NOW).unwrap());

    assert_eq!(ca.narrow.pem, imported);
    assert!(is_accepted(&imported, &ca, "nas.home.arpa") && !is_accepted(&imported, &ca, "nas.lan"));
    assert!(is_accepted(&ca.for_devices().pem, &ca, "nas.lan"));
}

#[test]
fn a_public_domain_needs_a_new_import_and_loses_the_trust_when_it_leaves_the_list() {
    let mut ca = authority("private-domains=lan");
    let imported = ca.for_devices().pem.clone();

    ca.update(&names("private-domains=lan,fritz.box"), NOW).unwrap();
    assert!(is_accepted(&imported, &ca, "nas.lan") && !is_accepted(&imported, &ca, "nas.fritz.box"));
    assert!(is_accepted(&ca.for_devices().pem, &ca, "nas.fritz.box"));

    ca.update(&names("private-domains=lan"), NOW).unwrap();
    assert!(!is_accepted(&ca.for_devices().pem, &ca, "nas.fritz.box"));
}

#[test]
fn both_certificates_are_renewed_before_a_sites_would_outlast_them() {
    let mut ca = authority("private-domains=lan");
    let before = [ca.narrow.pem.clone(), ca.for_devices().pem.clone()];
    assert!(!ca.update(&names("private-domains=lan"), NOW + 3500 * DAY).unwrap());
    assert!(ca.update(&names("private-domains=lan"), NOW + 3600 * DAY).unwrap());
    assert!(!before.contains(&ca.narrow.pem) && !before.contains(&ca.for_devices().pem));
}

#[test]
fn the_ca_issues_for_reserved_names_only_if_no_administrator_has_restricted_it() {
    let (earlier, first_use) = (narrow_secret(), secret_of_first_use());
    for (annotations, ca, want) in [
        ("", None, ""),
        ("", Some(&first_use), "a.apps.home.arpa router.home.arpa a.lan"),
        ("", Some(&earlier), ""),
        ("private-domains=apps.home.arpa", None, "a.apps.home.arpa"),
        ("private-domains=apps.home.arpa", Some(&earlier), "a.apps.home.arpa"),
        ("private-domains=apps.home.arpa", Some(&first_use), "a.apps.home.arpa"),
        ("private-domains=", Some(&first_use), ""),
        ("private-domains=lan, https://nas.lan", Some(&first_use), ""),
        ("reserved-domains=false", Some(&first_use), ""),
        ("reserved-domains=yes", Some(&first_use), ""),
        (
            "private-domains=fritz.box; reserved-domains=true",
            Some(&earlier),
            "a.apps.home.arpa router.home.arpa a.lan a.fritz.box",
        ),
    ] {
        let names = PrivateNames::new(&settings(annotations), ca, None);
        let hosts = ["a.apps.home.arpa", "router.home.arpa", "a.lan", "a.milan", "a.fritz.box", "192.0.2.1"];
        assert_eq!(
            Vec::from_iter(hosts.into_iter().filter(|host| names.contains(host))).join(" "),
            want,
            "{annotations}"
        );
        assert_eq!(names.awaits_first_use, annotations.is_empty() && ca.is_none(), "{annotations}");
    }
}

#[test]
fn acme_keeps_its_hosts_its_wildcard_domains_and_the_domain_test() {
    let settings =
        settings("reserved-domains=true; private-domains=own.test,in.pub.lan; wildcard-domains=pub.lan");
    let with_acme = PrivateNames::new(&settings, None, Some(["held.lan".to_owned()].into()));
    for (host, is_private) in [
        ("a.lan", true),
        ("held.lan", false),
        ("a.test", false),
        ("a.own.test", true),
        ("a.pub.lan", false),
        ("a.in.pub.lan", true),
    ] {
        assert_eq!(with_acme.contains(host), is_private, "{host}");
        assert_eq!(PrivateNames::new(&settings, None, None).contains(host), host != "a.pub.lan", "{host}");
    }
}

#[test]
fn a_private_acme_server_keeps_the_reserved_domains_unless_the_ca_is_given_them() {
    for (annotations, held, is_private) in [
        ("", "held.internal", false),
        ("", "held.example.com", true),
        ("", "held.test", true),
        ("reserved-domains=true", "held.internal", true),
    ] {
        let acme_hosts = Some([held.to_owned()].into());
        let names = PrivateNames::new(&settings(annotations), Some(&secret_of_first_use()), acme_hosts);
        let published: PrivateNames = apimachinery::object::typed(&json!(names)).unwrap();
        assert_eq!([names.contains("new.lan"), published.is_reserved("new.lan")], [is_private; 2], "{held}");
    }
}

#[test]
fn the_advice_for_a_public_domain_begins_with_wildcards() {
    let advice = HttpsOverview::default().advice("photos.example.com", NOW).unwrap();
    let ways = ["wildcard-domains", "https.md", "--acme-email", "private-ca"];
    assert!(ways.map(|way| advice.find(way).unwrap()).is_sorted(), "{advice}");
}

#[test]
fn a_list_with_anything_but_domains_is_reported_and_makes_no_ca() {
    for list in ["*", ".", "lan, https://nas.lan", "192.0.2.1", "a..lan"] {
        let annotation = format!("private-domains={list}");
        assert_eq!(settings(&annotation).invalid.len(), 1, "{list}");
        assert!(names(&annotation).is_empty() && !names(&annotation).awaits_first_use, "{list}");
    }
}

#[test]
fn widening_adds_to_what_the_ca_issues_for_and_checks_its_input_first() {
    let (earlier, first_use) = (narrow_secret(), secret_of_first_use());
    for (annotations, ca, domains, want) in [
        ("private-domains=blog.home.arpa", Some(&earlier), "", Some("true")),
        ("private-domains=blog.home.arpa", Some(&earlier), "Fritz.Box", Some("blog.home.arpa,fritz.box")),
        ("private-domains=fritz.box", Some(&earlier), "fritz.box", Some("")),
        ("", Some(&first_use), "fritz.box", Some("fritz.box true")),
        ("", None, "fritz.box", Some("fritz.box true")),
        ("", None, "192.0.2.1", None),
        ("", None, ",", None),
        ("private-domains=https://nas.lan", Some(&earlier), "", None),
    ] {
        let names = PrivateNames::new(&settings(annotations), ca, None);
        let domains = Vec::from_iter(domains.split_whitespace().map(str::to_owned));
        let have = plan::widening(&class(annotations), &names, &domains).ok();
        assert_eq!(
            have.map(|all| Vec::from_iter(all.into_values()).join(" ")).as_deref(),
            want,
            "{annotations} {domains:?}"
        );
    }
}

#[test]
fn the_advice_for_a_host_without_a_certificate_has_the_one_command() {
    let earlier = narrow_secret();
    for (annotations, ca, has_acme, host, want) in [
        ("", None, false, "blog.home.arpa", Some("isopod private-ca")),
        ("private-domains=blog.home.arpa", Some(&earlier), false, "blog.home.arpa", None),
        (
            "private-domains=blog.home.arpa",
            Some(&earlier),
            true,
            "wiki.home.arpa",
            Some("isopod private-ca --widen"),
        ),
        (
            "reserved-domains=true",
            Some(&earlier),
            false,
            "nas.fritz.box",
            Some("isopod private-ca --widen nas.fritz.box"),
        ),
        ("reserved-domains=true", Some(&earlier), true, "shop.example.com", None),
    ] {
        let private_names = PrivateNames::new(&settings(annotations), ca, has_acme.then(Default::default));
        let advice = HttpsOverview { private_names, ..HttpsOverview::default() }.advice(host, NOW);
        assert_eq!(advice.as_deref().map(|text| text.rsplit(": ").next().unwrap()), want, "{host}");
    }
}

#[test]
fn a_site_cannot_pass_for_a_service_or_a_server() {
    let servers = "API.home.arpa. nas.listed.lan one.servers.lan *.wild.lan named.lan my.own.lan foreign.lan"
        .split(' ');
    let servers = servers.map(String::from).collect();
    let cluster = ClusterNames { domain: "k8s.internal".to_owned(), servers };
    let annotations = "reserved-domains=true; private-domains=listed.lan,named.lan,local,svc.meant.cluster.local; \
        acme-hosts=my.own.lan=ns,foreign.lan=other";
    for (host, is_issued) in [
        ("kubernetes.default.svc.cluster.local", false),
        ("*.shop.svc.cluster.local", false),
        ("db.shop.svc.k8s.internal", false),
        ("api.home.arpa", false),
        ("*.servers.lan", false),
        ("a.wild.lan", false),
        ("nas.listed.lan", false),
        ("*.listed.lan", false),
        ("shop.listed.lan", true),
        ("named.lan", true),
        ("my.own.lan", true),
        ("*.own.lan", true),
        ("foreign.lan", false),
        ("a.svc.meant.cluster.local", true),
        ("printer.local", true),
    ] {
        let mut recorded = Claims::default();
        recorded.add(host, "ns", "1");
        let ingresses = [asking_for(host)];
        let all =
            plan::certificates(&ingresses, &recorded, &settings(annotations), &names(annotations), &cluster);
        assert_eq!(
            (all[0].hosts.len(), all[0].refusals.len()),
            if is_issued { (1, 0) } else { (0, 1) },
            "{host}"
        );
    }
}

/// An Ingress of the namespace `ns` that lists these hosts for one Secret.
fn asking_for(hosts: &str) -> Ingress {
    let tls = json!([{"secretName": "s", "hosts": hosts.split(' ').collect::<Vec<_>>()}]);
    apimachinery::object::typed(&json!({"metadata": {"namespace": "ns"}, "spec": {"tls": tls}})).unwrap()
}

#[test]
fn a_certificate_is_replaced_when_old_not_yet_valid_or_of_another_ca() {
    let ca = authority("");
    let wanted = Wanted { hosts: vec!["nas.lan".into()], ..Wanted::default() };
    let (chain, key) = ca.sign(&wanted.hosts, NOW).unwrap();
    let secret = wanted.secret(None, &ca.name(), &chain, &key);

    for (days, want) in [(-1, true), (0, false), (59, false), (60, true)] {
        assert_eq!(plan::is_due(&wanted, Some(&secret), &ca, NOW + days * DAY), want, "{days}");
    }
    assert!(plan::is_due(&wanted, Some(&secret), &authority(""), NOW));
    assert!(!plan::is_due(&wanted, Some(&Secret::default()), &ca, NOW));
}

#[test]
fn only_the_owner_of_a_private_host_gets_its_certificate() {
    let mut recorded = Claims::default();
    recorded.add("theirs.lan", "other", "1");
    recorded.add("theirs.team.lan", "other", "1");
    for host in
        ["own.lan", "theirs.lan", "*.team.lan", "*.corp", "*.home.arpa", "*.apps.lan", "public.example"]
    {
        recorded.add(host, "ns", "2");
    }

    for (hosts, want) in [
        ("own.lan *.apps.lan", Some(("*.apps.lan own.lan", 0))),
        ("own.lan theirs.lan", Some(("own.lan", 1))),
        ("*.team.lan", Some(("", 1))),
        ("own.lan *.corp *.home.arpa", Some(("own.lan", 2))),
        ("unclaimed.internal", Some(("", 1))),
        ("own.lan public.example", Some(("", 1))),
        ("public.example wlan", None),
    ] {
        let ingresses = [asking_for(hosts)];
        let listed = "private-domains=lan internal corp home.arpa";
        let cluster = ClusterNames { domain: "cluster.local".to_owned(), ..ClusterNames::default() };
        let all = plan::certificates(&ingresses, &recorded, &settings(listed), &names(listed), &cluster);
        let have = all.first().map(|wanted| (wanted.hosts.join(" "), wanted.refusals.len()));
        assert_eq!(have, want.map(|(hosts, refusals)| (hosts.to_owned(), refusals)), "{hosts}");
    }
}

#[test]
fn no_tenant_gets_a_certificate_that_covers_the_consoles_host() {
    let annotations = "private-domains=lan; acme-hosts=console.lab.lan=ns";
    let cluster = ClusterNames { domain: "cluster.local".to_owned(), ..ClusterNames::default() };

    for (host, is_issued) in [("console.lab.lan", false), ("*.lab.lan", false), ("shop.lab.lan", true)] {
        let mut recorded = Claims::default();
        recorded.add(host, "ns", "1");
        let ingresses = [crate::tests::console::published("console.lab.lan"), asking_for(host)];
        let settings = settings(annotations).with_console(&ingresses);

        let all = plan::certificates(&ingresses, &recorded, &settings, &names(annotations), &cluster);
        assert_eq!(all[0].hosts, ["console.lab.lan"], "{host}");
        assert_eq!(all[1].hosts.len(), usize::from(is_issued), "{host}");
    }
}
