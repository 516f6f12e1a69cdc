//! Reads the pieces of a Corefile in k3s' ConfigMap `coredns-custom`, as far as this server can follow them. Pure.

use std::collections::BTreeMap;

use crate::resolver::TLS_PREFIX;
use crate::rewrites::Rewrite;

/// The nesting of a server block, a plugin and its options.
const DEPTH_MAX: usize = 3;

#[derive(Debug, Default)]
pub struct Custom {
    /// Lines as in `/etc/hosts`.
    pub hosts: Vec<String>,
    /// Domains with their resolvers; `.` stands for all other names.
    pub forwards: Vec<(String, Vec<String>)>,
    /// The rules of `rewrite`, in their order.
    pub(crate) rewrite_rules: Vec<Rewrite>,
    /// Of a whole Corefile, the rules that can be carried over: names, each with the name that answers for it.
    pub rewrites: Vec<(String, String)>,
    /// What was left out.
    pub problems: Vec<String>,
}

#[derive(Default)]
struct Directive<'a> {
    words: Vec<&'a str>,
    block: Vec<Directive<'a>>,
}

/// `None` if the braces do not match.
fn parse(text: &str) -> Option<Vec<Directive<'_>>> {
    let mut open = vec![Directive::default()];
    for line in text_file::without_mark(text).lines() {
        let mut current = Directive::default();
        for word in line.split('#').next()?.split_whitespace().chain(["\n"]) {
            match word {
                "{" if open.len() > DEPTH_MAX => return None,
                "{" => open.push(std::mem::take(&mut current)),
                "}" | "\n" if current.words.is_empty() => {}
                "}" | "\n" => open.last_mut()?.block.push(std::mem::take(&mut current)),
                word => current.words.push(word.trim_matches('"')),
            }
            if word == "}" {
                let closed = open.pop()?;
                open.last_mut()?.block.push(closed);
            }
        }
    }
    open.pop().filter(|_| open.is_empty()).map(|file| file.block)
}

fn is_within(name: &str, domain: &str) -> bool {
    let [name, domain] =
        [name, domain].map(|text| format!(".{}", text.trim_end_matches('.').to_ascii_lowercase()));
    domain == "." || name.ends_with(&domain)
}

impl Custom {
    /// k3s imports `*.server` as server blocks and `*.override` into its main block. Other keys are files that those name.
    pub fn read(data: &BTreeMap<String, String>) -> Custom {
        let mut custom = Custom::default();
        for (key, text) in data {
            let earlier = custom.problems.len();
            match (key.rsplit('.').next(), parse(text)) {
                (Some("server"), Some(servers)) => {
                    servers.iter().for_each(|server| custom.add_server(server, data))
                }
                (Some("override"), Some(plugins)) => {
                    plugins.iter().for_each(|plugin| custom.add_plugin(plugin, &["."], data))
                }
                (Some("server" | "override"), None) => custom.problems.push("the braces do not match".into()),
                _ if data.values().any(|text| text.contains(&format!("/{key}"))) => {}
                _ => custom.problems.push("keys must end in .server or .override".into()),
            }

            for problem in &mut custom.problems[earlier..] {
                *problem = format!("{key}: {problem}");
            }
        }
        custom
    }

    /// What a whole Corefile has beyond the one that k3s bundles.
    pub fn of_corefile(text: &str) -> Custom {
        let is_added = |directive: &Directive<'_>| match directive.words.as_slice() {
            ["health" | "ready" | "prometheus" | "kubernetes", ..] => false,
            ["import", path] => !path.starts_with("/etc/coredns/custom/"),
            _ => true,
        };

        let mut custom = Custom::default();
        let Some(servers) = parse(text) else {
            custom.problems.push("the braces do not match".into());
            return custom;
        };
        for mut server in servers.into_iter().filter(is_added) {
            if server.block.is_empty() {
                custom.leave_out(&server.words);
            }
            server.block.retain(is_added);
            if !server.block.is_empty() {
                custom.add_server(&server, &BTreeMap::new());
            }
        }

        custom.rewrites = custom.rewrite_rules.iter().filter_map(Rewrite::exact_names).collect();
        if custom.rewrites.len() < custom.rewrite_rules.len() {
            custom.problems.push("only a \"rewrite\" of an exact name can be carried over".into());
        }
        custom
    }

    fn leave_out(&mut self, words: &[&str]) {
        self.problems.push(format!("\"{}\" is not supported", words.join(" ")));
    }

    fn add_server(&mut self, server: &Directive<'_>, files: &BTreeMap<String, String>) {
        if server.block.is_empty() || server.words.is_empty() {
            return self.problems.push("expected DOMAIN { PLUGINS }".into());
        }

        let mut zones = Vec::new();
        for word in &server.words {
            let zone = word.trim_end_matches(',').trim_start_matches("dns://").trim_end_matches(":53");
            if zone.contains([':', '/', '(']) {
                self.leave_out(&[word]);
            } else {
                zones.push(zone);
            }
        }
        server.block.iter().for_each(|plugin| self.add_plugin(plugin, &zones, files));
    }

    fn add_plugin(&mut self, plugin: &Directive<'_>, zones: &[&str], files: &BTreeMap<String, String>) {
        match plugin.words.as_slice() {
            // The server caches, rotates answers, refuses to forward to itself and follows changes anyway.
            ["errors" | "cache" | "loadbalance" | "loop" | "reload", ..] => {}
            ["forward", _, "/etc/resolv.conf"] if plugin.block.is_empty() => {}
            ["forward", from, resolvers @ ..] if !resolvers.is_empty() => {
                self.add_forward(from, resolvers, &plugin.block, zones)
            }
            ["hosts", ..] => self.add_hosts(plugin, zones, files),
            ["rewrite", ..] => self.add_rewrite(plugin, zones),
            words => self.leave_out(words),
        }
    }

    fn add_rewrite(&mut self, plugin: &Directive<'_>, zones: &[&str]) {
        // The lines of a block continue the rule.
        let lines = std::iter::once(plugin).chain(&plugin.block);
        let words: Vec<&str> = lines.flat_map(|line| line.words.iter().copied()).collect();
        match Rewrite::parse(&words[1..], zones) {
            Some(rule) => self.rewrite_rules.push(rule),
            None => self.leave_out(&words),
        }
    }

    fn add_forward(&mut self, from: &str, resolvers: &[&str], options: &[Directive<'_>], zones: &[&str]) {
        let mut tls_name = None;
        for option in options {
            match option.words.as_slice() {
                ["tls_servername", name] => tls_name = Some(name),
                words => self.leave_out(words),
            }
        }

        let resolvers = Vec::from_iter(resolvers.iter().map(|to| match tls_name {
            Some(name) if to.starts_with(TLS_PREFIX) => format!("{to}#{name}"),
            _ => to.trim_start_matches("dns://").to_owned(),
        }));
        for &zone in zones {
            let domain = if is_within(zone, from) { zone } else { from };
            if is_within(domain, zone) {
                self.forwards.push((domain.to_owned(), resolvers.clone()));
            }
        }
    }

    fn add_hosts(&mut self, plugin: &Directive<'_>, zones: &[&str], files: &BTreeMap<String, String>) {
        let mut from_file = Vec::new();
        // The names of nodes are served anyway.
        if let Some(path) = plugin.words.get(1).filter(|path| **path != "/etc/coredns/NodeHosts") {
            match path.strip_prefix("/etc/coredns/custom/").and_then(|key| parse(files.get(key)?)) {
                Some(lines) => from_file = lines,
                None => self.problems.push(format!("the file {path} is not in this ConfigMap")),
            }
        }

        let zones = plugin.words.get(2..).filter(|own| !own.is_empty()).unwrap_or(zones);
        for line in plugin.block.iter().chain(&from_file) {
            match line.words.as_slice() {
                ["fallthrough" | "ttl" | "reload", ..] => {}
                [address, names @ ..] if !names.is_empty() => {
                    let served = names.iter().filter(|name| zones.iter().any(|zone| is_within(name, zone)));
                    self.hosts.extend(served.map(|name| format!("{address} {name}")));
                }
                words => self.leave_out(words),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plugins_apply_within_the_zones_of_their_block() {
        let server = "\u{feff}a.test:53 b.test {\r\n errors # all\r\n cache 30\r\n forward . 192.0.2.1\r\n\
                      hosts /etc/coredns/custom/more {\n 192.0.2.2 x.a.test x.nota.test\n fallthrough\n }\n}";
        let main = "forward c.test dns://192.0.2.3:54\nrewrite stop name exact d.test e.test";
        let data = [("a.server", server), ("b.override", main), ("more", "192.0.2.4 b.test")];
        let custom = Custom::read(&data.map(|(key, text)| (key.to_owned(), text.to_owned())).into());

        assert_eq!(custom.problems, [""; 0]);
        assert_eq!(custom.hosts, ["192.0.2.2 x.a.test", "192.0.2.4 b.test"]);
        assert_eq!(custom.rewrite_rules[0].exact_names(), Some(("d.test".to_owned(), "e.test".to_owned())));
        let forwards: Vec<_> =
            custom.forwards.iter().map(|(domain, to)| format!("{domain} {}", to[0])).collect();
        assert_eq!(forwards, ["a.test 192.0.2.1", "b.test 192.0.2.1", "c.test 192.0.2.3:54"]);
    }

    #[test]
    fn everything_that_is_left_out_is_named() {
        for (key, text, want) in [
            ("a.override", "log", "a.override: \"log\" is not supported"),
            ("a.override", "rewrite name regex (.*.a {1}.b", "rewrite name regex"),
            ("a.override", "rewrite continue name a b", "rewrite continue"),
            ("a.override", "rewrite name suffix .a .b answer value a b", "answer value"),
            (
                "a.override",
                r"rewrite name regex (.*)\.svc\.cluster\.local {1}.b",
                "within the cluster's domain",
            ),
            ("a.override", "rewrite name a..b c", "a..b is no name"),
            ("a.override", "rewrite name a.cluster.local b", "within the cluster's domain"),
            ("a.override", "forward a 192.0.2.1 { force_tcp }", "force_tcp"),
            ("a.override", "hosts /srv/hosts", "/srv/hosts is not in this ConfigMap"),
            ("a.server", "a { forward . tls://ns.a }", "tls://ns.a is no IP address"),
            ("a.server", "a:5353 { forward . 192.0.2.1 }", "a:5353"),
            ("a.server", "a {", "braces"),
            ("a.server", "}", "braces"),
            ("Corefile", "a { log }", "keys must end in"),
        ] {
            let problems =
                crate::coredns_custom_problems(&[(key.into(), text.into())].into(), "cluster.local");
            assert!(problems.len() == 1 && problems[0].contains(want), "{text}: {problems:?}");
        }
    }

    #[test]
    fn a_rewrite_that_cannot_be_carried_over_from_a_corefile_is_a_problem() {
        let custom = Custom::of_corefile(".:53 {\n rewrite name a b\n rewrite name suffix .c .d\n}");
        assert_eq!(custom.rewrites, [("a".to_owned(), "b".to_owned())]);
        assert_eq!(custom.problems.len(), 1);
    }
}
