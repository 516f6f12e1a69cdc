//! Finds what expires within 30 days and cannot renew itself: kubeconfigs, CAs from elsewhere, and the certificates
//! that flags name. It reads files and memory when the list of problems asks, and writes nothing.

use std::path::{Path, PathBuf};

use apimachinery::status::Status;
use futures::FutureExt as _;
use health::expiries::NOTICE;
use jiff::{SignedDuration, Timestamp};
use kube_apiserver::Handle;
use kube_apiserver::authentication::trust::SeenAdministrators;
use kube_apiserver::authentication::x509::UsedCertificate;
use membership::expiries::{self, CA, Expiry, FILE, KUBECONFIG};
use pki::authority::Authority;
use pki::certificate::{blocks, is_signed_by, key_id};
use pki::holders::{self, Holders, User};
use terminal::{CommandLine, command};
use x509::Certificate;

use super::Config;
use crate::settings::FlagValues;

/// By how much a certificate's lifetime may exceed the one that was asked for.
const BACKDATING: SignedDuration = SignedDuration::from_hours(2);
/// A copy of the administrator's kubeconfig that has not been used for this long counts as replaced.
const IN_USE: SignedDuration = SignedDuration::from_hours(7 * 24);
/// A program renews a file with a certificate of this lifetime, so only an overdue one is announced.
const SHORT_LIVED: SignedDuration = SignedDuration::from_hours(8 * 24);
const FILE_BYTES_MAX: u64 = 1 << 20;

const REPLACE_ADMINS: &str = "replace it with isopod kubeconfig export or merge";

/// Adds the list to this server's report, and serves it for clusters whose servers exchange no reports.
pub fn serve(handle: &Handle, config: &Config) {
    let sources = Sources {
        server: config.name.clone(),
        pki_dir: config.api.pki_dir(),
        files: certificate_files(&config.flag_values),
        seen: handle.seen_administrators(),
    };
    let list = config.membership.expiries.clone();
    list.set(move || sources.list(Timestamp::now()));

    let answer = move |method: http::Method, _: bytes::Bytes| {
        let answer = match method {
            http::Method::GET => serde_json::to_value(list.list()).map_err(Status::internal),
            _ => Err(Status::no_such_method()),
        };
        std::future::ready(answer).boxed()
    };
    handle.extend(expiries::PATH, Box::new(answer));
}

struct Sources {
    server: String,
    pki_dir: PathBuf,
    /// Each with the flag that names it.
    files: Vec<(String, PathBuf)>,
    seen: SeenAdministrators,
}

impl Sources {
    /// Skips the files that it cannot read. Whatever needs them reports that.
    fn list(&self, now: Timestamp) -> Vec<Expiry> {
        let bundle = |authority: Authority| read(&self.pki_dir.join(authority.certificate_file()));
        let holders: Holders =
            serde_json::from_str(&read(&self.pki_dir.join(holders::FILE))).unwrap_or_default();

        let mut found = issued(&holders.users, &bundle(Authority::Cluster), now);
        found.extend(self.seen.list().iter().filter_map(|used| copy(used, &holders, now)));
        for authority in [Authority::Cluster, Authority::FrontProxy, Authority::Store] {
            found.extend(ca(authority, &bundle(authority), now));
        }
        for (flag, path) in &self.files {
            found.extend(file(&self.server, flag, path, &read(path), now));
        }
        found
    }
}

/// Empty for anything but a small, readable file.
fn read(path: &Path) -> String {
    let is_plain = path.metadata().is_ok_and(|file| file.is_file() && file.len() <= FILE_BYTES_MAX);
    is_plain.then(|| std::fs::read_to_string(path).ok()).flatten().unwrap_or_default()
}

fn parse(pem: &str) -> Vec<Certificate> {
    x509::pem::blocks(pem).iter().filter_map(|block| Certificate::parse(&block.der).ok()).collect()
}

/// Whether a kubeconfig that is valid from `begin` to `end` is to be announced. One that never had more than the time
/// of notice was meant to end soon, and about one that has ended, its holder's commands complain.
pub fn is_kubeconfig_due(begin: Timestamp, end: Timestamp, now: Timestamp) -> bool {
    end.duration_since(begin) > NOTICE + BACKDATING && now < end && end.duration_since(now) < NOTICE
}

/// The name of the problem of a holder's kubeconfig.
pub fn kubeconfig_name(holder: &str, expires: Timestamp) -> String {
    format!("{holder}@{}", expires.strftime("%F"))
}

/// The listed kubeconfigs that have no successor. `authorities` are the trusted CAs: the others' are revoked.
fn issued(users: &[User], authorities: &str, now: Timestamp) -> Vec<Expiry> {
    let trusted = Vec::from_iter(blocks(authorities).iter().map(|ca| key_id(ca)));
    let is_trusted = |user: &&User| user.issuer.as_ref().is_none_or(|issuer| trusted.contains(issuer));
    let users = Vec::from_iter(users.iter().filter(is_trusted));

    let describe = |user: &&User| {
        let begin = Timestamp::from_second(user.issued.unwrap_or_default()).ok()?;
        let expires = Timestamp::from_second(user.expires).ok()?;
        let is_superseded = users.iter().any(|later| supersedes(later, user));
        (is_kubeconfig_due(begin, expires, now) && !is_superseded).then(|| of_user(user, expires))
    };
    users.iter().filter_map(describe).collect()
}

/// Whether `later` gives the same person access to the same namespace for longer.
fn supersedes(later: &User, user: &User) -> bool {
    later.name == user.name
        && (later.namespace.is_none() || later.namespace == user.namespace)
        && later.expires > user.expires
}

fn of_user(user: &User, expires: Timestamp) -> Expiry {
    let User { name, role, namespace, .. } = user;
    let remedy = match user.export_label() {
        Some(_) => REPLACE_ADMINS.to_owned(),
        None => {
            let scope = CommandLine::flags("--namespace", namespace);
            format!("replace it with {}", command!("isopod kubeconfig create", name, "--role", role, ..scope))
        }
    };

    Expiry {
        cause: KUBECONFIG.into(),
        name: kubeconfig_name(name, expires),
        subject: format!("The kubeconfig of {name}"),
        expires,
        remedy,
        details: format!(
            "Do that on a server, with sudo. If nobody needs it any more: {}",
            command!("isopod kubeconfig revoke", name)
        ),
    }
}

/// An administrator's certificate that no record describes, such as one in a copy of a server's own file.
fn copy(used: &UsedCertificate, holders: &Holders, now: Timestamp) -> Option<Expiry> {
    let Certificate { not_before, not_after: expires, .. } = Certificate::parse(&used.der).ok()?;
    let name = &used.user.name;
    let is_listed = |user: &User| {
        user.expires == expires.as_second() && used.user.in_group(&holders::group(&user.credential))
    };

    let is_announced = is_kubeconfig_due(not_before, expires, now)
        && now.as_second() - used.last_used < IN_USE.as_secs()
        && !holders.users.iter().any(is_listed);
    is_announced.then(|| Expiry {
        cause: KUBECONFIG.into(),
        name: kubeconfig_name(name, expires),
        subject: format!("A copy of the kubeconfig of {name} that is in use"),
        expires,
        remedy: REPLACE_ADMINS.into(),
        details: "Do that on a server, with sudo. The problem ends then, or after a week in which nobody uses the copy. \
            A login of the console uses the certificate that it was made with: see isopod console logins."
            .into(),
    })
}

/// The CA that signs, with the CAs of its bundle that have signed it. A server renews its own CAs much earlier.
fn ca(authority: Authority, bundle: &str, now: Timestamp) -> Option<Expiry> {
    let mut others = blocks(bundle);
    let mut link = others.first()?.clone();
    let mut expires = pki::expires(&link)?;
    loop {
        // Earlier certificates of the same CA do not matter.
        others.retain(|other| key_id(other) != key_id(&link));
        let Some(issuer) = others.iter().find(|other| is_signed_by(&link, other)) else { break };
        link = issuer.clone();
        expires = expires.min(pki::expires(&link)?);
    }

    let (flag, subject, details) = match authority {
        Authority::Cluster => {
            ("ca", "The cluster CA", " Then replace all kubeconfigs, since they contain the old CA.")
        }
        Authority::FrontProxy => ("front-proxy-ca", "The front-proxy CA", ""),
        Authority::Store => ("store-ca", "The store's CA", ""),
    };
    (expires.duration_since(now) < NOTICE).then(|| Expiry {
        cause: CA.into(),
        name: flag.into(),
        subject: subject.into(),
        expires,
        remedy: format!("replace it with isopod certificates rotate --{flag}"),
        details: format!("Do that on a server, with sudo, while the agents run.{details}"),
    })
}

/// The files that a server's flags name as certificates or CAs, also within flags such as `--kubelet-arg`.
fn certificate_files(flags: &FlagValues) -> Vec<(String, PathBuf)> {
    let mut files = Vec::new();
    for (flag, values) in flags {
        for value in values.trim_matches(['[', ']']).split(',') {
            let (flag, value) = match value.split_once('=') {
                Some((inner, value)) if flag.ends_with("-arg") => (inner.trim_start_matches('-'), value),
                _ => (flag.as_str(), value),
            };
            let names_certificate =
                flag.split('-').any(|word| word.starts_with("cert") || ["ca", "cafile"].contains(&word));
            if names_certificate && !value.is_empty() {
                files.push((flag.to_owned(), PathBuf::from(value)));
            }
        }
    }
    files
}

/// A certificate lasts as long as all of its chain, and a bundle of CAs as long as any of them.
fn file(server: &str, flag: &str, path: &Path, pem: &str, now: Timestamp) -> Option<Expiry> {
    let certificates = parse(pem);
    let last = match certificates.first()?.is_ca {
        true => certificates.iter().max_by_key(|certificate| certificate.not_after)?,
        false => certificates.iter().min_by_key(|certificate| certificate.not_after)?,
    };
    let lifetime = last.not_after.duration_since(last.not_before);
    let notice = if lifetime <= SHORT_LIVED { lifetime / 5 } else { NOTICE };

    let path = path.display();
    (last.not_after.duration_since(now) < notice).then(|| Expiry {
        cause: FILE.into(),
        name: format!("{server}:{path}"),
        subject: format!("The certificate {path} of --{flag} on server {server}"),
        expires: last.not_after,
        remedy: "replace the file".into(),
        details: "The API server loads its own new certificates within a minute. For the others, restart the server.".into(),
    })
}

#[cfg(test)]
mod tests {
    use apimachinery::user::UserInfo;
    use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};

    use super::*;

    const NOW: i64 = 1_893_456_000;
    const DAY: i64 = 24 * 3600;

    fn now() -> Timestamp {
        Timestamp::from_second(NOW).unwrap()
    }

    /// For a certificate that is valid between these days, counted from now.
    fn valid(begin: i64, end: i64, is_ca: bool) -> CertificateParams {
        let at = |day: i64| {
            rcgen::date_time_ymd(1970, 1, 1) + std::time::Duration::from_secs((NOW + day * DAY) as u64)
        };
        let mut params = CertificateParams::default();
        params.not_before = at(begin);
        params.not_after = at(end);
        if is_ca {
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        }
        params
    }

    fn pem(begin: i64, end: i64, is_ca: bool) -> String {
        valid(begin, end, is_ca)
            .self_signed(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
            .unwrap()
            .pem()
    }

    fn ada(issued: i64, expires: i64) -> User {
        User {
            name: "ada".into(),
            credential: "c".into(),
            role: "edit".into(),
            namespace: Some("shop".into()),
            expires: NOW + expires * DAY,
            issued: Some(NOW + issued * DAY),
            issuer: None,
        }
    }

    #[test]
    fn an_issued_kubeconfig_is_announced_unless_it_is_short_lived_superseded_or_revoked() {
        let authority = pem(-100, 1000, true);
        let due = || ada(-61, 29);
        for (case, users, count) in [
            ("due", vec![due()], 1),
            ("of the present CA", vec![User { issuer: Some(key_id(&authority)), ..due() }], 1),
            ("of an earlier release", vec![User { issued: None, ..due() }], 1),
            ("not yet", vec![ada(-59, 31)], 0),
            ("for one day", vec![ada(0, 1)], 0),
            ("for 30 days", vec![ada(-20, 10)], 0),
            ("over", vec![ada(-91, -1)], 0),
            ("of a revoked CA", vec![User { issuer: Some("other".into()), ..due() }], 0),
            ("superseded", vec![due(), ada(0, 90)], 0),
            ("superseded for a month", vec![due(), ada(0, 30)], 0),
            (
                "beside another namespace",
                vec![due(), User { namespace: Some("blog".into()), ..ada(0, 90) }],
                1,
            ),
            ("beside another person", vec![due(), User { name: "bob".into(), ..ada(0, 90) }], 1),
        ] {
            assert_eq!(issued(&users, &authority, now()).len(), count, "{case}");
        }

        let remedy = issued(&[due()], &authority, now()).remove(0).remedy;
        assert!(remedy.ends_with("kubeconfig create ada --role edit --namespace shop"), "{remedy}");
    }

    #[test]
    fn a_copy_is_announced_while_it_is_in_use_and_no_record_describes_it() {
        for (begin, end, last_used, users, expected) in [
            (-340, 25, 0, vec![], true),
            (-340, 25, 0, vec![ada(0, 900)], true),
            (-340, 25, 0, vec![ada(-340, 25)], false),
            (-340, 25, -8, vec![], false),
            (-300, 65, 0, vec![], false),
            (0, 1, 0, vec![], false),
        ] {
            let used = UsedCertificate {
                user: UserInfo::new(holders::ADMIN, &["system:masters", "isopod:credential:c"]),
                der: x509::pem::blocks(&pem(begin, end, false)).remove(0).der,
                last_used: NOW + last_used * DAY,
            };
            let found = copy(&used, &Holders { users, ..Holders::default() }, now());
            assert_eq!(found.is_some(), expected, "{begin} {end} {last_used}");
        }
    }

    #[test]
    fn a_ca_is_announced_if_it_or_its_issuer_expires_but_not_after_it_was_succeeded() {
        let root = Issuer::new(
            valid(-900, 20, true),
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
        );
        let intermediate = valid(-10, 900, true)
            .signed_by(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(), &root)
            .unwrap()
            .pem();
        let old = valid(-900, 20, true).self_signed(root.key()).unwrap().pem();
        let renewed = valid(-900, 900, true).self_signed(root.key()).unwrap().pem();

        for (case, bundle, expected) in [
            ("due", old.clone(), true),
            ("its root is due", format!("{intermediate}{old}"), true),
            ("renewed", format!("{renewed}{old}"), false),
            ("rotated", pem(0, 3650, true) + &intermediate + &old, false),
            ("absent", String::new(), false),
        ] {
            assert_eq!(ca(Authority::Cluster, &bundle, now()).is_some(), expected, "{case}");
        }
    }

    #[test]
    fn a_file_is_announced_when_it_stops_being_useful() {
        for (case, text, expected) in [
            ("due", pem(-300, 29, false), true),
            ("expired", pem(-300, -1, false), true),
            ("not yet", pem(-300, 31, false), false),
            ("renewed every few days", pem(-3, 3, false), false),
            ("its intermediate is due", pem(-10, 80, false) + &pem(-900, 20, true), true),
            ("one of its CAs is due", pem(-900, 20, true) + &pem(-10, 900, true), false),
            ("no certificate", "true".to_owned(), false),
        ] {
            assert_eq!(
                file("a", "tls-cert-file", Path::new("/a"), &text, now()).is_some(),
                expected,
                "{case}"
            );
        }
    }

    #[test]
    fn certificates_are_found_in_the_servers_flags_and_in_those_of_its_components() {
        let flags = [
            ("datastore-cafile", "/ca"),
            ("datastore-keyfile", "/key"),
            (
                "kube-apiserver-arg",
                "[event-ttl=2h,--tls-sni-cert-key=/b.crt,/b.key:b.test,client-ca-file=/c]",
            ),
            ("oidc-ca-file", ""),
        ];
        let files = certificate_files(&flags.map(|(flag, value)| (flag.to_owned(), value.to_owned())).into());
        let expected =
            [("datastore-cafile", "/ca"), ("tls-sni-cert-key", "/b.crt"), ("client-ca-file", "/c")];
        assert_eq!(files, expected.map(|(flag, path)| (flag.to_owned(), PathBuf::from(path))));
    }
}
