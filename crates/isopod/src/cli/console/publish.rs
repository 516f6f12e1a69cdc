//! `isopod console publish` and `isopod console withdraw`.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use client::{JsonApi, Resource};
use console::logins;
use ingress::console::{INGRESS, NAMESPACE, SECRET, SiteCertificates, Survey};
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::api::networking::v1::Ingress;
use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding};
use membership::members::Server;
use serde_json::{Value, json};
use terminal::{Consent, Steps, command, print_line};
use tokio::time::Instant;

use super::visit::{self, Answer};
use crate::cli::installation::Installation;
use crate::cli::servers;

/// The ClusterRole and its binding that let every user manage their own logins.
const ROLE: &str = "isopod:console-logins";
const RBAC: &str = "rbac.authorization.k8s.io";
/// How long a new console may take to answer. An order by ACME takes most of this time.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

fn now() -> i64 {
    jiff::Timestamp::now().as_second()
}

pub async fn publish(installation: &Installation, host: &str, consent: Consent) -> Result<()> {
    let host = &ingress::console::parse_host(host)?;
    let api = JsonApi::new(installation.client().await?);
    let survey =
        Survey::read(&api).await.context("check the cluster, which takes an administrator's rights")?;
    check_servers(&servers::list(api.kube()).await)?;
    survey.check(host, now())?;

    let earlier = survey.published_host().filter(|earlier| earlier != host);
    let needs_ca = survey.certificates().needs_new_ca(host, now());
    let mut steps = vec![];
    steps.extend(
        earlier.map(|earlier| format!("End the console at https://{earlier}, and revoke all its logins")),
    );
    steps.extend(needs_ca.then(|| "Make the cluster's private CA".to_owned()));
    steps.push(format!("Serve the console at https://{host}"));

    // Only a move takes something away.
    let consent = Consent { yes: consent.yes || earlier.is_none(), ..consent };
    if !consent.approve(&installation.name_for_plan(), &Steps::new("Move the console?", steps))? {
        return Ok(());
    }

    // Browsers go on sending their cookies to an earlier host, which is free for tenants now.
    if survey.published_host() != Some(host) {
        logins::revoke_all(api.kube()).await.context("revoke the logins of the earlier host")?;
    }
    if needs_ca {
        ingress::private_ca::create_if_unused(api.kube()).await.context("make the private CA")?;
    }
    for object in login_rights().into_iter().chain([ingress::console::manifest(host, survey.class()?)]) {
        let path = format!("{}?fieldManager=isopod&force=true", api.path_of(&object).await?);
        api.apply(&path, &object).await.with_context(|| format!("apply the console's {}", object["kind"]))?;
    }

    let mut addresses = Addresses { of_cluster: vec![], of_name: look_up(host).await };
    let (certificates, answer) = until_it_answers(&api, host, &survey, &mut addresses).await?;
    let is_private = certificates.is_private(host, now());
    print_line!("{}", next_steps(host, answer, addresses.dns_advice(host), is_private));
    Ok(())
}

/// A server that does not answer is not held against the console, which is meant to outlive it.
fn check_servers(servers: &[Server]) -> Result<()> {
    for Server { name, about, .. } in servers.iter().filter(|server| server.answers) {
        ensure!(
            about.installed.is_none(),
            "the server {name} is trying a new release, and may yet undo the upgrade. Publish the console after the upgrade"
        );
    }
    Ok(())
}

/// A login has only its maker's rights, so every user may make one.
fn login_rights() -> [Value; 2] {
    let version = format!("{RBAC}/v1");
    [
        json!({"apiVersion": version, "kind": "ClusterRole", "metadata": {"name": ROLE},
            "rules": [{"nonResourceURLs": [logins::PATH], "verbs": ["get", "post", "delete"]}]}),
        json!({"apiVersion": version, "kind": "ClusterRoleBinding", "metadata": {"name": ROLE},
            "roleRef": {"apiGroup": RBAC, "kind": "ClusterRole", "name": ROLE},
            "subjects": [{"apiGroup": RBAC, "kind": "Group", "name": "system:authenticated"}]}),
    ]
}

/// The addresses at which the console may be reached.
struct Addresses {
    /// Those in the Ingress' status, which may be a load balancer's, or else those of the proxies.
    of_cluster: Vec<SocketAddr>,
    /// Those that this machine's resolver gives for the host.
    of_name: Vec<SocketAddr>,
}

async fn look_up(host: &str) -> Vec<SocketAddr> {
    let lookup = tokio::time::timeout(LOOKUP_TIMEOUT, tokio::net::lookup_host((host, 443))).await;
    lookup.into_iter().flatten().flatten().collect()
}

impl Addresses {
    /// Reads the cluster's addresses again, since a new Ingress gets its status only after a moment.
    async fn refresh(&mut self, api: &JsonApi, proxies: &[SocketAddr]) -> Result<()> {
        let ingress: Ingress =
            api.get_object(Some(NAMESPACE), INGRESS).await.context("read the console's Ingress")?;
        let entries = ingress.status.and_then(|status| status.load_balancer?.ingress).unwrap_or_default();
        let published = entries.into_iter().filter_map(|entry| entry.ip?.parse::<IpAddr>().ok());
        let published: Vec<SocketAddr> = published.map(|address| (address, 443).into()).collect();

        self.of_cluster = if published.is_empty() { proxies.to_vec() } else { published };
        Ok(())
    }

    /// What to do in DNS, unless the host already leads to the cluster.
    fn dns_advice(&self, host: &str) -> Option<String> {
        if self.of_name.iter().any(|address| self.of_cluster.contains(address)) {
            return None;
        }

        let list = |addresses: &[SocketAddr]| {
            addresses.iter().map(|address| address.ip().to_string()).collect::<Vec<_>>().join(", ")
        };
        Some(match self.of_name.is_empty() {
            true => format!("In your DNS, point {host} to {}.", list(&self.of_cluster)),
            false => format!(
                "{host} resolves to {}. Unless that forwards port 443 to the cluster, point it to {}.",
                list(&self.of_name),
                list(&self.of_cluster)
            ),
        })
    }
}

/// Waits until the console's page comes through a proxy, with a certificate that the cluster has for the host. If the
/// Ingress restricts its visitors, the proxy's refusal has to do.
async fn until_it_answers(
    api: &JsonApi,
    host: &str,
    survey: &Survey,
    addresses: &mut Addresses,
) -> Result<(SiteCertificates, Answer)> {
    let proxies: &[SocketAddr] = &survey.proxy_addresses();
    let deadline = Instant::now() + ANSWER_TIMEOUT;
    loop {
        let certificates = SiteCertificates::read(api).await?;
        addresses.refresh(api, proxies).await?;
        let ready = certificates.ready_for(host, now());

        let problem = if ready.is_empty() {
            "it has no certificate yet".to_owned()
        } else {
            let places = [&addresses.of_cluster[..], proxies, &addresses.of_name].concat();
            match visit::at_any(host, &places, ready, survey.restricts_visitors()).await {
                Ok(answer) => return Ok((certificates, answer)),
                Err(error) => format!("{error:#}"),
            }
        };

        if Instant::now() >= deadline {
            let advice = addresses.dns_advice(host).map(|advice| format!("{advice}\n")).unwrap_or_default();
            bail!(
                "the console's Ingress is in place, but https://{host} does not answer: {problem}.\n{advice}To find \
                 the cause, run: {}\nThen repeat this command, or run: isopod console withdraw",
                command!("isopod why", format!("ingress/{INGRESS}"), "-n", NAMESPACE)
            );
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn next_steps(host: &str, answer: Answer, dns_advice: Option<String>, is_private: bool) -> String {
    let mut lines = vec![match answer {
        Answer::Page => format!("The console answers at https://{host}"),
        Answer::Refusal(status) => format!(
            "The console is published at https://{host}\nIts page was not checked: its Ingress restricts visitors, and \
             answers this machine with {status}."
        ),
    }];
    lines.extend(dns_advice);
    if is_private {
        lines.push(
            "Import the private CA once on each device:\n  isopod private-ca > isopod-ca.crt".to_owned(),
        );
    }

    lines.push("To log a browser in, run:\n  isopod console login NAME".to_owned());
    lines.join("\n")
}

pub async fn withdraw(installation: &Installation, consent: Consent) -> Result<()> {
    let api = JsonApi::new(installation.client().await?);
    let found =
        Remains::read(&api).await.context("check the cluster, which takes an administrator's rights")?;

    // The Ingress goes first, so that no login is made after all have been revoked.
    let act = async || {
        api.delete_named::<Ingress>(Some(NAMESPACE), INGRESS)
            .await
            .context("delete the console's Ingress")?;
        logins::revoke_all(api.kube()).await.context("revoke the logins")?;
        api.delete_named::<ClusterRoleBinding>(None, ROLE).await.context("delete the ClusterRoleBinding")?;
        api.delete_named::<ClusterRole>(None, ROLE).await.context("delete the ClusterRole")?;
        if found.has_issued_secret {
            api.delete_named::<Secret>(Some(NAMESPACE), SECRET)
                .await
                .context("delete the console's certificate")?;
        }
        Ok(())
    };
    let check = async |(): &()| {
        let left = Remains::read(&api).await?.steps();
        ensure!(left.is_empty(), "repeat the command for these steps: {}", left.join("; "));
        Ok(())
    };

    let plan = Steps::new("Withdraw the console?", found.steps());
    if consent.carry_out(&installation.name_for_plan(), &plan, act, check).await?.is_some() {
        print_line!("The console is withdrawn, and no login is left.");
    }
    Ok(())
}

/// What exists of a publication.
struct Remains {
    ingress: Option<Ingress>,
    logins: usize,
    has_rights: bool,
    /// A certificate that an administrator has provided stays.
    has_issued_secret: bool,
}

impl Remains {
    async fn read(api: &JsonApi) -> Result<Remains> {
        let mut has_rights = false;
        for resource in [Resource::of::<ClusterRole>(), Resource::of::<ClusterRoleBinding>()] {
            has_rights |= api.find(&resource.object_path(None, ROLE)?).await?.is_some();
        }

        Ok(Remains {
            ingress: api.find_object(Some(NAMESPACE), INGRESS).await?,
            logins: client::unless_absent(logins::list(api.kube()).await)?.map_or(0, |all| all.len()),
            has_rights,
            has_issued_secret: SiteCertificates::read(api).await?.has_issued_secret(),
        })
    }

    fn steps(&self) -> Vec<String> {
        let ending = self.ingress.as_ref().map(|ingress| match ingress::console::host(ingress) {
            Some(host) => format!("End the console at https://{host}"),
            None => format!("Delete the Ingress {NAMESPACE}/{INGRESS}"),
        });
        let steps = [
            ending,
            (self.logins > 0).then(|| format!("Revoke {}", terminal::count(self.logins, "login"))),
            self.has_rights.then(|| format!("Delete the ClusterRole {ROLE} and its binding")),
            self.has_issued_secret.then(|| format!("Delete the certificate in Secret {NAMESPACE}/{SECRET}")),
        ];
        steps.into_iter().flatten().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_console_is_not_published_during_a_trial() {
        for (answers, about, want) in [
            (true, json!({"version": "0.8.0"}), "allowed"),
            (false, json!({}), "allowed"),
            (true, json!({"version": "0.8.0", "installed": "0.7.0"}), "after the upgrade"),
        ] {
            let server = json!({"name": "b", "url": "", "votes": true, "leads": false, "answers": answers, "about": about});
            let outcome = check_servers(&[serde_json::from_value(server).unwrap()]);
            let verdict = outcome.map_or_else(|error| error.to_string(), |()| "allowed".to_owned());
            assert!(verdict.contains(want), "{verdict}");
        }
    }

    #[test]
    fn dns_is_mentioned_unless_the_host_leads_to_the_cluster() {
        let advice = |of_name: &[&str]| {
            let of_name = of_name.iter().map(|address| address.parse().unwrap()).collect();
            Addresses { of_cluster: vec!["192.0.2.1:443".parse().unwrap()], of_name }.dns_advice("a.lan")
        };

        assert_eq!(advice(&[]).unwrap(), "In your DNS, point a.lan to 192.0.2.1.");
        assert!(advice(&["198.51.100.1:443"]).unwrap().starts_with("a.lan resolves to 198.51.100.1."));
        assert_eq!(advice(&["198.51.100.1:443", "192.0.2.1:443"]), None);
    }

    #[test]
    fn a_console_that_has_refused_this_machine_is_not_said_to_answer() {
        let text = next_steps("a.lan", Answer::Refusal(http::StatusCode::FORBIDDEN), None, false);
        assert!(text.contains("not checked") && !text.contains("The console answers"), "{text}");
    }

    /// `withdraw` deletes these objects by their name, and their rule must cover the present path of the logins.
    #[test]
    fn the_released_role_for_logins_keeps_its_name_and_its_path() {
        let stored = include_str!("../../../tests/released/console-login-rights.json");
        assert_eq!(json!(login_rights()), serde_json::from_str::<Value>(stored).unwrap());
    }
}
