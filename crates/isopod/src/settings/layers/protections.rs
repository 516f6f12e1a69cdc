//! The protections among the settings, such as admission and audit: the server's own in all their spellings, and the
//! cluster's that replace them.

use std::collections::BTreeSet;

use anyhow::Result;
use clap::ArgAction;
use cluster_settings::protections::{self, AUDIT_LOG, Config, InForce, NAMES, Own, is_protection};
use host::go_flags;

use super::{Flags, Reader, Settings, catalogue};

/// The flag whose values are flags of the API server, as `FLAG=VALUE`.
const ARGUMENTS: &str = "kube-apiserver-arg";
const AUDIT_POLICY: &str = "audit-policy-file";
const AUDIT_WEBHOOK: &str = "audit-webhook-config-file";
/// The retention of Isopod's own `--audit-log-path`. The API server's flag of that name keeps ten times as many files.
const AUDIT_RETENTION: [(&str, &str); 2] = [("audit-log-maxbackup", "10"), ("audit-log-maxage", "0")];

/// A value of `--kube-apiserver-arg` that sets a protection.
struct Argument {
    flag: String,
    value: String,
}

impl Argument {
    fn parse(word: &str) -> Option<Argument> {
        let word = go_flags::with_dashes(word.trim_start_matches('-'));
        let (flag, value) = match word.split_once('=') {
            Some(pair) => pair,
            None if is_switch(&word) => (word.as_str(), "true"),
            // The API server's parser reports the missing value.
            None => return None,
        };
        (is_protection(flag) && flag != NAMES).then(|| Argument { flag: flag.into(), value: value.into() })
    }
}

/// The API server's definition of a flag.
fn definition(flag: &str) -> Option<&'static clap::Arg> {
    static ALL: std::sync::LazyLock<Vec<clap::Arg>> = std::sync::LazyLock::new(|| {
        let mut all = catalogue::flags_of::<kube_apiserver::Flags>();
        all.retain(|definition| definition.get_long().is_some_and(is_protection));
        all
    });
    ALL.iter().find(|definition| definition.get_long() == Some(flag))
}

/// Whether a protection may be written without a value.
fn is_switch(flag: &str) -> bool {
    let count = is_protection(flag).then(|| definition(flag)?.get_num_args()).flatten();
    count.is_some_and(|count| count.min_values() == 0)
}

/// A flag's values in one spelling: a list has commas, and of a single value's repetitions the last counts.
fn spelling(flag: &str, mut values: Vec<String>) -> Vec<String> {
    let definition = definition(flag);
    if flag == NAMES || definition.is_some_and(|flag| flag.get_value_delimiter().is_some()) {
        return vec![values.join(",")];
    }
    if definition.is_some_and(|flag| matches!(flag.get_action(), ArgAction::Append)) {
        return values;
    }
    values.pop().into_iter().collect()
}

fn is_empty(values: &[String]) -> bool {
    values.iter().all(String::is_empty)
}

impl Settings {
    /// This server's own protections, with the files that they name.
    pub fn protections(&self) -> Config {
        let mut insisted = BTreeSet::new();
        if self.insists {
            insisted
                .extend(self.select(|flag| self.is_on_command_line(flag) && is_protection(flag)).into_keys());
            insisted.extend(self.arguments().into_keys().filter(|_| self.is_on_command_line(ARGUMENTS)));
        }

        let own = self.own_protections();
        let mut displaced = self.displaced_arguments();
        displaced.retain(|flag| !own.contains_key(flag));
        Config {
            data_dir: self.paths().data_dir,
            server: None,
            own: Own::read(own),
            insisted,
            displaced,
            has_mistakes: !self.mistakes.is_empty() && self.input.fallback.is_none(),
        }
    }

    /// The protections that this server would start with.
    pub fn protections_in_force(&self) -> Result<InForce> {
        protections::resolve(&self.protections())?.in_force()
    }

    /// Says which of this server's protections have no effect, or conflict with the cluster's.
    pub fn warnings_about_protections(&self) -> Result<Vec<String>> {
        if !protections::exist(&self.paths().data_dir) {
            return Ok(Vec::new());
        }

        let resolved = protections::resolve(&self.protections())?;
        Ok(resolved.report(&resolved.in_force()?).warnings)
    }

    /// The protections that this server shows to a cluster that it joins.
    pub fn offer_to_cluster(&self) -> membership::Protections {
        membership::Protections { offer: Own::read(self.own_protections()).offer(), ..Default::default() }
    }

    /// Saves what only this command knows about the protections, for the server that it is about to start.
    pub fn remember_protections(&self) -> Result<()> {
        if protections::exist(&self.paths().data_dir) { self.protections().remember() } else { Ok(()) }
    }

    /// Removes the protections from `flags` if a snapshot has them. It has the cluster's values, with all their files.
    pub fn leave_protections_to_snapshot(&self, flags: &mut Flags) {
        if !protections::exist(&self.paths().data_dir) {
            return;
        }

        let own = Own::read(self.own_protections());
        let is_shared = |flag: &str| is_protection(flag) && own.can_share(flag);
        if let Some(arguments) = flags.get_mut(ARGUMENTS) {
            arguments.retain(|word| Argument::parse(word).is_none_or(|argument| !is_shared(&argument.flag)));
        }
        flags.retain(|flag, values| !is_shared(flag) && !values.is_empty());
    }

    /// The protections that this server's configuration sets, by the API server's names for them.
    fn own_protections(&self) -> Flags {
        let emptied = self.cleared.iter().filter(|flag| is_protection(flag));
        let mut own: Flags = emptied.map(|flag| (flag.clone(), vec![String::new()])).collect();

        // A restore of an earlier release's snapshot leaves the API's names among the flags of the first start.
        own.extend(self.select(|flag| {
            is_protection(flag) && (self.is_configured(flag) || !self.cleared.contains(flag))
        }));
        for (flag, values) in self.arguments() {
            if !is_empty(&values) || !own.contains_key(&flag) {
                own.insert(flag, values);
            }
        }
        own.into_iter().map(|(flag, values)| (flag.clone(), spelling(&flag, values))).collect()
    }

    /// The protections in `--kube-apiserver-arg`.
    fn arguments(&self) -> Flags {
        let mut flags = Flags::new();
        for Argument { flag, value } in self.values(ARGUMENTS).iter().filter_map(|word| Argument::parse(word))
        {
            flags.entry(flag).or_default().push(value);
        }
        flags
    }

    /// The protections in the list of `--kube-apiserver-arg` that a list on the command line, or in a variable, replaces.
    fn displaced_arguments(&self) -> BTreeSet<String> {
        if !self.is_given(ARGUMENTS) || !protections::exist(&self.paths().data_dir) {
            return BTreeSet::new();
        }

        let mut input = self.input.clone();
        input.command_line.remove(ARGUMENTS);
        input.variables.remove(ARGUMENTS);
        Settings::load(input, self.reader).arguments().into_keys().collect()
    }

    /// Replaces the protections among `flags` by those that a server should run with.
    pub(super) fn apply_protections(&self, flags: &mut Flags) {
        if self.reader != Reader::Server {
            return;
        }

        // A server does not start after this error, but the commands that repair it must work.
        let Ok(InForce { flags: mut wanted, .. }) = self.protections_in_force() else { return };
        flags.remove(NAMES);
        flags.extend(wanted.remove_entry(NAMES));

        let mut own = self.own_protections();
        own.remove(NAMES);
        // A server that is about to join may rely on the cluster's policy for its log.
        let awaits_policy =
            own.contains_key(AUDIT_LOG) && !own.contains_key(AUDIT_POLICY) && flags.contains_key("server");
        if wanted != own || awaits_policy {
            self.replace_protections(flags, wanted, &own);
        }
    }

    /// Writes the `wanted` protections as `--kube-apiserver-arg`, the only spelling that all of them have.
    fn replace_protections(&self, flags: &mut Flags, mut wanted: Flags, own: &Flags) {
        if wanted.contains_key(AUDIT_LOG) && !self.arguments().contains_key(AUDIT_LOG) {
            for (flag, value) in AUDIT_RETENTION {
                wanted.entry(flag.to_owned()).or_insert_with(|| vec![value.to_owned()]);
            }
        }

        // Isopod's own flag refuses a policy whose events would go nowhere, and the API server's only warns.
        let lacks_backend =
            |flags: &Flags| !flags.contains_key(AUDIT_LOG) && !flags.contains_key(AUDIT_WEBHOOK);
        let is_mistake = wanted.contains_key(AUDIT_POLICY) && lacks_backend(&wanted) && lacks_backend(own);
        flags.retain(|flag, _| !is_protection(flag) || flag == NAMES || is_mistake && flag == AUDIT_POLICY);

        let arguments = flags.entry(ARGUMENTS.to_owned()).or_default();
        arguments.retain(|word| Argument::parse(word).is_none());
        for (flag, values) in wanted {
            arguments.extend(values.iter().map(|value| format!("{flag}={value}")));
        }
    }
}

#[cfg(test)]
mod tests {
    use pki::keyring::Keyring;

    use super::super::Input;
    use super::*;
    use crate::settings::{ServerFlags, pairs};

    /// The settings of the server in `directory`, whose configuration file has the text `config`.
    fn settings(directory: &std::path::Path, config: &str, line: &str) -> Settings {
        std::fs::write(directory.join("config.yaml"), config).unwrap();
        let line = format!("config={0}/config.yaml data-dir={0} {line}", directory.display());
        Settings::load(Input { command_line: pairs(&line), ..Input::default() }, Reader::Server)
    }

    async fn publish(settings: &Settings, server: &str) {
        let config = Config { server: Some(server.into()), ..settings.protections() };
        pki::Pki::open(&config.data_dir.join("pki")).unwrap();
        protections::resolve(&config).unwrap().publish(&Keyring::single(&config.data_dir)).await.unwrap();
    }

    fn arguments(settings: &Settings) -> Vec<String> {
        settings.typed::<ServerFlags>().unwrap().0.control_plane.kube_apiserver_arg
    }

    #[test]
    fn every_spelling_of_a_protection_is_the_same_setting() {
        let directory = tempfile::tempdir().unwrap();
        let want = pairs("authorization-mode=Node,RBAC oidc-client-id=c");

        for (config, line) in [
            ("", "authorization-mode=Node,RBAC oidc-client-id=c"),
            ("authorization-mode: [Node, RBAC]\noidc-client-id: c", ""),
            ("kube-apiserver-arg: ['--authorization_mode=Node,RBAC', event-ttl=2h]", "oidc-client-id=c"),
            (
                "kube-apiserver-arg: [authorization-mode=Node, authorization-mode=RBAC, oidc-client-id=b, oidc-client-id=c]",
                "oidc-client-id=a",
            ),
        ] {
            assert_eq!(settings(directory.path(), config, line).own_protections(), want, "{config} {line}");
        }

        let switch = settings(directory.path(), "", "kube-apiserver-arg=anonymous-auth");
        assert_eq!(switch.own_protections(), pairs("anonymous-auth=true"));
    }

    #[test]
    fn every_flag_of_the_api_server_for_admission_audit_and_access_is_shared() {
        fn names<T: clap::Args>() -> Vec<String> {
            catalogue::flags_of::<T>().iter().filter_map(|flag| Some(flag.get_long()?.to_owned())).collect()
        }

        let mut all = names::<kube_apiserver::Flags>();
        all.retain(|flag| ["admission", "audit", "oidc"].iter().any(|word| flag.contains(word)));
        all.extend(names::<kube_apiserver::AuthenticationFlags>());
        all.extend(names::<kube_apiserver::AuthorizationFlags>());
        all.retain(|flag| !is_protection(flag));
        assert_eq!(all, [""; 0]);
    }

    #[tokio::test]
    async fn a_new_list_of_arguments_ends_only_the_protections_that_it_empties() {
        let directory = tempfile::tempdir().unwrap();
        let config = "kube-apiserver-arg: [anonymous-auth=false]";
        publish(&settings(directory.path(), config, ""), "a").await;

        let other = settings(directory.path(), config, "kube-apiserver-arg=event-ttl=2h");
        assert_eq!(arguments(&other), ["event-ttl=2h", "anonymous-auth=false"]);
        assert_eq!(
            arguments(&settings(directory.path(), config, "kube-apiserver-arg=anonymous-auth=")),
            [""; 0]
        );
        assert_eq!(
            arguments(&settings(directory.path(), "", "")),
            [""; 0],
            "its author has deleted the line"
        );
    }

    #[tokio::test]
    async fn an_own_audit_log_takes_the_clusters_policy_and_keeps_its_retention() {
        let [a, b] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let policy = a.path().join("policy.yaml");
        std::fs::write(&policy, "{apiVersion: audit.k8s.io/v1, kind: Policy, rules: [{level: Metadata}]}")
            .unwrap();
        let line = format!("audit-policy-file={} audit-log-path=/a.log tls-san=a.test", policy.display());
        publish(&settings(a.path(), "", &line), "a").await;
        pki::adopt(&b.path().join("pki"), &pki::shared(&a.path().join("pki")).unwrap()).unwrap();

        let second = settings(b.path(), "", "audit-log-path=/b.log tls-san=b.test");
        let arguments = arguments(&second);
        assert_eq!(arguments[..3], ["audit-log-maxage=0", "audit-log-maxbackup=10", "audit-log-path=/b.log"]);
        assert!(
            arguments[3].starts_with(&format!("audit-policy-file={}/", b.path().display())),
            "{arguments:?}"
        );
        assert_eq!(second.typed::<ServerFlags>().unwrap().0.tls_san, ["a.test", "b.test"]);
    }
}
