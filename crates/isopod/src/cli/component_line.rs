//! Lets the binary stand in for upstream's programs: by their names, and with their spellings of flags.

use std::ffi::OsString;
use std::path::Path;

use clap::{ArgMatches, Command, Subcommand};
use host::go_flags;

use super::arguments;
use super::components::Component;

pub fn extend_command(definition: Command) -> Command {
    definition.mut_subcommands(|command| match Component::has_subcommand(command.get_name()) {
        true => go_flags::extend_command(command),
        false => command,
    })
}

/// Rewrites the command line of a component into `isopod COMPONENT --flag=value`. `definition` must be built.
pub fn normalize(definition: &Command, mut line: Vec<OsString>) -> Vec<OsString> {
    let program = line.first().and_then(|path| Path::new(path).file_name()?.to_str());
    if let Some(component) = program.filter(|name| Component::has_subcommand(name)).map(OsString::from) {
        line.splice(..1, [OsString::from("isopod"), component]);
    }

    if let Some((at, command)) = arguments::command_of(definition, &line)
        && Component::has_subcommand(command.get_name())
    {
        let flags = line.split_off(at + 1);
        line.extend(go_flags::normalize(command, flags));
    }
    line
}

/// Warns about each flag that a component accepts only for compatibility with upstream.
pub fn warn_of_ignored(definition: &Command, matches: &ArgMatches) {
    if let Some((name, given)) = matches.subcommand()
        && let Some(command) = definition.find_subcommand(name)
    {
        for flag in component::accepted::without_effect(command, given) {
            terminal::note!("{name}: {flag} has no effect in Isopod");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn built() -> Command {
        let mut definition = crate::cli::definition();
        definition.build();
        definition
    }

    fn normal(definition: &Command, line: &str) -> Vec<OsString> {
        normalize(definition, line.split(' ').map(OsString::from).collect())
    }

    #[test]
    fn components_are_chosen_by_name_and_take_upstreams_spellings() {
        let mut definition = built();
        for (line, want) in [
            ("/opt/bin/etcd -name a -unsafe-no-fsync=1", "etcd --name=a --unsafe-no-fsync=1"),
            ("etcd --cors=a -cors b --cert-file=", "etcd --cors=a --cors=b"),
            (
                "etcd --quota-backend-bytes 0x10 --max-txn-ops=1_000",
                "etcd --quota-backend-bytes=16 --max-txn-ops=1000",
            ),
            ("isopod kube-apiserver --etcd_prefix=/a_b -v2", "kube-apiserver --etcd-prefix=/a_b --v=2"),
            ("kube-apiserver --client-ca-file=a --client-ca-file= --oidc-issuer-url=", "kube-apiserver"),
            ("kube-apiserver --bind-address=::1 --bind-address=", "kube-apiserver --bind-address=::1"),
            ("kube-apiserver --authorization-mode=", "kube-apiserver --authorization-mode="),
            ("kube-apiserver --oidc-username-prefix -a_b", "kube-apiserver --oidc-username-prefix=-a_b"),
            (
                r#"kube-apiserver --api-audiences="a",b --api-audiences= --api-audiences c"#,
                "kube-apiserver --api-audiences=a,b --api-audiences=c",
            ),
            ("kube-apiserver --event-ttl 1h.5m3µs", "kube-apiserver --event-ttl=1h.5m3µs"),
            ("kube-scheduler -v 4 --master= --secure-port=010", "kube-scheduler --v 4 --secure-port=10"),
            ("kubelet --node-ip=::1 --node_ip=::2 -v=2", "kubelet --node-ip=::1 --node-ip=::2 --v=2"),
            (
                "kubelet --register-with-taints a:NoSchedule --register-with-taints b:NoSchedule",
                "kubelet --register-with-taints=a:NoSchedule --register-with-taints=b:NoSchedule",
            ),
            ("kubelet --pod-infra-container-image=pause", "kubelet --pod-infra-container-image=pause"),
            ("kubelet --resolv-conf= --eviction-hard=", "kubelet --resolv-conf= --eviction-hard="),
            ("kube-proxy --cluster-cidr= --masquerade_all=F", "kube-proxy --masquerade-all=F"),
            ("isopod kubectl --a_b -v2", "kubectl --a_b -v2"),
        ] {
            let words = normal(&definition, line);
            assert_eq!(words[1..], want.split(' ').map(OsString::from).collect::<Vec<_>>());
            definition.try_get_matches_from_mut(words).unwrap_or_else(|error| panic!("{line}: {error}"));
        }
    }

    #[test]
    fn spellings_that_upstream_refuses_stay_refused() {
        let mut definition = built();
        for flag in [
            "-secure-port=1",
            "--secure-port=",
            "--secure-port=1__0",
            "--anonymous-auth=",
            "--event-ttl=1",
            "-vx",
        ] {
            let words = normal(&definition, &format!("kube-apiserver {flag}"));
            assert!(definition.try_get_matches_from_mut(words).is_err(), "{flag}");
        }
    }

    #[test]
    fn every_boolean_of_every_component_takes_gos_values() {
        let definition = built();
        let is_boolean =
            |flag: &&clap::Arg| flag.get_value_parser().type_id() == std::any::TypeId::of::<bool>();
        for command in
            definition.get_subcommands().filter(|command| Component::has_subcommand(command.get_name()))
        {
            let mut parser = command.clone();
            for flag in command.get_arguments().filter(is_boolean) {
                for (value, want) in [("", true), ("=1", true), ("=True", true), ("=F", false)] {
                    let word = format!("--{}{value}", flag.get_long().unwrap());
                    let matches =
                        parser.try_get_matches_from_mut([command.get_name(), word.as_str()]).unwrap();
                    assert_eq!(matches.get_one::<bool>(flag.get_id().as_str()), Some(&want), "{word}");
                }
            }
        }
    }
}
