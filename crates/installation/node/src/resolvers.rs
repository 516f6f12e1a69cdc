//! Gives cluster DNS the resolvers of the kubelet's `resolvConf`, as a CoreDNS pod would get them.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use component::Supervisor;
use host::run_dir;
use privsep::Directory;
use resolver_config::{ResolverConfig, SYSTEM_FILE};

const CHOSEN: &str = "/etc/resolv.chosen.conf";
const REFRESH_EVERY: Duration = Duration::from_secs(2);

/// Keeps a copy of `file` where the confined process can read it, and returns its path there.
pub fn share(
    components: &mut Supervisor,
    run_dir: &Path,
    file: PathBuf,
    cluster_dns: Vec<IpAddr>,
) -> PathBuf {
    if file.as_os_str().is_empty() || file == Path::new(SYSTEM_FILE) {
        // Every confined process has a current copy of that file.
        return SYSTEM_FILE.into();
    }

    let directory = run_dir::confined(run_dir);
    components.keep_running("resolvers", move |shutdown| {
        let copying = keep_copy(directory.clone(), file.clone(), cluster_dns.clone());
        async move { shutdown.run_until_cancelled(copying).await.unwrap_or(Ok(())) }
    });
    CHOSEN.into()
}

async fn keep_copy(directory: Directory, file: PathBuf, cluster_dns: Vec<IpAddr>) -> Result<()> {
    loop {
        let config = ResolverConfig::read(&file).with_context(|| format!("read {}", file.display()))?;
        let content = match upstream_lines(&config, &cluster_dns) {
            Some(lines) => lines.into_bytes(),
            None => std::fs::read(SYSTEM_FILE).unwrap_or_default(),
        };
        directory.share(CHOSEN, &content).context("copy the resolvers for cluster DNS")?;
        tokio::time::sleep(REFRESH_EVERY).await;
    }
}

/// The lines that name a resolver, except cluster DNS, which would forward to itself. `None` if there are none, as in a
/// file that only keeps the machine's search domains from pods.
fn upstream_lines(config: &ResolverConfig, cluster_dns: &[IpAddr]) -> Option<String> {
    let is_cluster_dns =
        |word: &str| word.parse::<IpAddr>().is_ok_and(|address| cluster_dns.contains(&address));
    let upstream = config.servers.iter().filter(|server| !is_cluster_dns(server));

    let lines: Vec<String> = upstream.map(|server| format!("nameserver {server}")).collect();
    (!lines.is_empty()).then(|| lines.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neither_an_empty_file_nor_cluster_dns_itself_gives_a_resolver() {
        for (text, want) in [
            ("", None),
            ("search home.test\nnameserver 10.96.0.10\n", None),
            ("nameserver 192.0.2.1\r\nnameserver 10.96.0.10\r\n", Some("nameserver 192.0.2.1")),
        ] {
            let lines = upstream_lines(&ResolverConfig::parse(text), &[[10, 96, 0, 10].into()]);
            assert_eq!(lines.as_deref(), want, "{text}");
        }
    }

    #[tokio::test]
    async fn the_copy_follows_the_chosen_file() {
        let temporary = tempfile::tempdir().unwrap();
        let file = temporary.path().join("chosen");
        let copy = temporary.path().join("root/etc/resolv.chosen.conf");
        tokio::spawn(keep_copy(Directory::new(temporary.path()), file.clone(), vec![]));

        for content in ["nameserver 192.0.2.1", "nameserver 192.0.2.3"] {
            std::fs::write(&file, content).unwrap();
            let is_copied = async || std::fs::read_to_string(&copy).unwrap_or_default() == content;
            fixtures::Wait::at_most(10 * REFRESH_EVERY).until(content, is_copied).await;
        }
    }
}
