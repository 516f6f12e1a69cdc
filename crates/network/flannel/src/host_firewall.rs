//! Accept rules in the host's own filter chains.
//!
//! A packet must pass the chains of every table, so a rule in our tables cannot accept one that the host's firewall
//! drops: Docker and ufw set the FORWARD policy to drop, ufw also that of INPUT. These are the only rules that
//! Isopod adds to other programs' tables. They are inserted first, carry a comment, and are deleted by [`remove`].

use std::io;

use ipnet::IpNet;
use serde_json::{Value, json};

use crate::backend::BRIDGE;
use crate::nft;

pub const COMMENT: &str = "isopod: pod network";

/// A chain of the host where packets are filtered.
#[derive(Debug, PartialEq, Eq)]
struct Chain {
    family: String,
    table: String,
    name: String,
    hook: Hook,
    drops: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Hook {
    Input,
    Forward,
    Output,
}

/// Whether a table belongs to a component of the cluster. An accept rule there would disable what it enforces.
pub fn is_ours(table: &str) -> bool {
    table.starts_with("isopod") || table.starts_with("kube-")
}

/// Inserts the rules that are needed and missing.
pub fn apply(cluster: &[IpNet]) -> io::Result<()> {
    each_chain(|chain, rules| {
        let missing = missing(chain, rules, cluster);
        let insert = |expression: Vec<Value>| {
            json!({"insert": {"rule": {"family": chain.family, "table": chain.table, "chain": chain.name,
                "expr": expression, "comment": COMMENT}}})
        };
        // Each rule is inserted at the top, so the last one ends up first.
        missing.into_iter().rev().map(insert).collect()
    })
}

/// Removes the accept rules from all chains.
pub fn remove(cluster: &[IpNet]) -> io::Result<()> {
    each_chain(|chain, rules| {
        let wanted = wanted(chain, cluster);
        let ours =
            rules.iter().filter(|rule| rule["comment"] == COMMENT || wanted.iter().any(|w| is(rule, w)));
        let delete = |rule: &Value| {
            json!({"delete": {"rule": {"family": chain.family, "table": chain.table, "chain": chain.name,
                "handle": rule["handle"]}}})
        };
        ours.map(delete).collect()
    })
}

/// Runs the commands that `commands` returns for each chain. Continues after a failure and returns the first: a
/// firewall may own its tables exclusively.
fn each_chain(commands: impl Fn(&Chain, &[Value]) -> Vec<Value>) -> io::Result<()> {
    let mut first = Ok(());
    for chain in chains(&nft::json(&["list", "chains"])?) {
        let outcome =
            nft::json(&["list", "chain", &chain.family, &chain.table, &chain.name]).and_then(|listed| {
                let commands = commands(&chain, &rules(&listed));
                if commands.is_empty() {
                    return Ok(());
                }
                tracing::info!(
                    table = chain.table,
                    chain = chain.name,
                    "changing accept rules for pods in the host's firewall"
                );
                nft::apply_json(&json!({"nftables": commands}))
            });
        if let Err(error) = outcome
            && first.is_ok()
        {
            let Chain { family, table, name, .. } = &chain;
            first =
                Err(io::Error::new(error.kind(), format!("chain {name} of table {family} {table}: {error}")));
        }
    }
    first
}

fn chains(listed: &Value) -> Vec<Chain> {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let chains = listed["nftables"].as_array().into_iter().flatten().map(|item| &item["chain"]);
    let filters =
        chains.filter(|c| c["type"] == "filter" && !is_ours(c["table"].as_str().unwrap_or_default()));
    let ip = filters.filter(|c| ["ip", "ip6", "inet"].iter().any(|family| c["family"] == *family));
    ip.filter_map(|c| {
        let hook = match c["hook"].as_str()? {
            "input" => Hook::Input,
            "forward" => Hook::Forward,
            "output" => Hook::Output,
            _ => return None,
        };
        let (family, table, name) = (text(&c["family"]), text(&c["table"]), text(&c["name"]));
        Some(Chain { family, table, name, hook, drops: c["policy"] == "drop" })
    })
    .collect()
}

fn rules(listed: &Value) -> Vec<Value> {
    let items = listed["nftables"].as_array().into_iter().flatten();
    items.filter_map(|item| item.get("rule").cloned()).collect()
}

/// The rule expressions, in order: traffic from pods, to pods, and from pods to their node.
fn wanted(chain: &Chain, cluster: &[IpNet]) -> Vec<Vec<Value>> {
    let mut out = vec![];
    for net in cluster {
        let protocol = if net.addr().is_ipv4() { "ip" } else { "ip6" };
        if chain.family != "inet" && chain.family != protocol {
            continue;
        }
        let address = |field: &str| {
            json!({"match": {"op": "==", "left": {"payload": {"protocol": protocol, "field": field}},
                "right": {"prefix": {"addr": net.network().to_string(), "len": net.prefix_len()}}}})
        };
        let from_bridge =
            json!({"match": {"op": "==", "left": {"meta": {"key": "iifname"}}, "right": BRIDGE}});
        let accept = json!({"accept": null});
        match chain.hook {
            Hook::Input => out.push(vec![from_bridge, address("saddr"), accept]),
            Hook::Forward => {
                out.push(vec![address("saddr"), accept.clone()]);
                out.push(vec![address("daddr"), accept]);
            }
            Hook::Output => out.push(vec![address("daddr"), accept]),
        }
    }
    out
}

/// The missing rules. A chain that accepts everything needs none.
fn missing(chain: &Chain, rules: &[Value], cluster: &[IpNet]) -> Vec<Vec<Value>> {
    let wanted = wanted(chain, cluster);
    let others = rules.iter().any(|rule| !wanted.iter().any(|w| is(rule, w)));
    if !chain.drops && !others {
        return vec![];
    }
    wanted.into_iter().filter(|w| !rules.iter().any(|rule| is(rule, w))).collect()
}

/// Whether `rule` is the one of ours with this expression. iptables-save and iptables-restore, which distributions run at
/// boot, add a counter and turn the comment into a match.
fn is(rule: &Value, wanted: &[Value]) -> bool {
    let expression = rule["expr"].as_array().map(Vec::as_slice).unwrap_or_default();
    let is_comment = |e: &Value| e["xt"]["name"] == "comment" || e.get("xt").is_some_and(Value::is_null);
    let commented = rule["comment"] == COMMENT || expression.iter().any(is_comment);
    commented && expression.iter().filter(|e| !is_comment(e) && e.get("counter").is_none()).eq(wanted)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Namespace, privileged};

    fn cluster() -> Vec<IpNet> {
        vec!["10.244.0.0/16".parse().unwrap()]
    }

    fn listed() -> String {
        let output = std::process::Command::new("nft").args(["list", "ruleset"]).output().unwrap();
        String::from_utf8(output.stdout).unwrap()
    }

    #[test]
    fn pod_traffic_passes_the_host_firewall() {
        if !privileged("pod_traffic_passes_the_host_firewall") {
            return;
        }
        Namespace::new().run(|| {
            let before = "
                table ip filter {
                    chain INPUT { type filter hook input priority filter; policy accept; }
                    chain FORWARD { type filter hook forward priority filter; policy drop; counter jump DOCKER-USER; }
                    chain DOCKER-USER { }
                }
                table inet host {
                    chain in { type filter hook input priority filter; policy drop; iifname \"lo\" accept; }
                    chain out { type filter hook output priority filter; policy accept; }
                    chain pass { type filter hook forward priority filter; policy accept; reject; }
                }
                table ip isopod-policies {
                    chain pass { type filter hook forward priority filter; policy drop; }
                }";
            nft::apply(before).unwrap();
            let original = listed();
            for _ in 0..2 {
                apply(&cluster()).unwrap();
                let now = listed();
                assert_eq!(now.matches(COMMENT).count(), 5, "{now}");
                let ours = now.find("ip saddr 10.244.0.0/16 accept").unwrap();
                assert!(ours < now.find("jump DOCKER-USER").unwrap(), "{now}");
            }
            remove(&cluster()).unwrap();
            assert_eq!(listed(), original);
        });
    }

    #[test]
    fn knows_its_rules_after_iptables_rewrote_them() {
        let chain = Chain {
            family: "ip".into(),
            table: "filter".into(),
            name: "FORWARD".into(),
            hook: Hook::Forward,
            drops: true,
        };
        let wanted = wanted(&chain, &cluster());
        let rule = |expression: &[Value], extra: Value| {
            let mut all = expression.to_vec();
            all.insert(1, extra);
            all.insert(1, json!({"counter": {"packets": 0, "bytes": 0}}));
            json!({"family": "ip", "handle": 5, "expr": all})
        };
        let comment = json!({"xt": {"type": "match", "name": "comment"}});
        let all: Vec<Value> = wanted.iter().map(|w| rule(w, comment.clone())).collect();
        assert!(missing(&chain, &all, &cluster()).is_empty());
        // An identical rule of another program is neither relied on nor deleted.
        let theirs = json!({"family": "ip", "handle": 6, "expr": wanted[0]});
        assert_eq!(missing(&chain, &[theirs], &cluster()).len(), 2);
    }
}
