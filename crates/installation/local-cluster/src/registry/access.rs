//! Who may use the registry. Whoever pushes an image chooses what the cluster runs, so the loopback is not enough.

use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

/// Whom one of the registry's listeners serves.
#[derive(Clone)]
pub enum Access {
    /// Every program on a node's loopback.
    Node,
    /// Root, the `user` who has started the cluster, and whoever may read its `kubeconfig` as the owner or as anybody.
    Administrators { user: Option<u32>, kubeconfig: Option<PathBuf> },
}

impl Access {
    /// Whether the program that has connected from `peer` to `own` may use the registry.
    pub fn admits(&self, peer: SocketAddr, own: SocketAddr) -> bool {
        let Access::Administrators { user, kubeconfig } = self else { return true };
        let tables = ["/proc/net/tcp", "/proc/net/tcp6"]
            .into_iter()
            .filter_map(|path| std::fs::read_to_string(path).ok());
        let Some(caller) = tables.into_iter().find_map(|table| owner(&table, peer, own)) else {
            return false;
        };

        let file = kubeconfig.as_ref().and_then(|path| path.metadata().ok());
        caller == 0
            || Some(caller) == *user
            || file.is_some_and(|file| file.uid() == caller || file.mode() & 0o004 != 0)
    }

    /// Why this listener at `port` takes no push now.
    ///
    /// On a fork's nodes, the port of its template's registry leads to the fork's own. A job that pushed to that port on
    /// the host would change another cluster, and test its old image. Docker pushes from its daemon, so the caller does
    /// not identify the cluster that is meant.
    pub fn refusal_of_pushes(&self, port: u16) -> Option<String> {
        let Access::Administrators { .. } = self else { return None };
        let fork = match crate::tied::heir_of_registry(port) {
            Ok(fork) => fork?,
            Err(error) => {
                return Some(format!("failed to check whether the push is meant for a fork: {error:#}"));
            }
        };
        Some(format!(
            "localhost:{port} takes no push while the fork {fork} runs, in which that name means another registry. In \
             the fork's command, push to $LOCAL_REGISTRY; its pods then get the image under both names"
        ))
    }
}

/// The user whose socket in a table of proc_net(5) is connected from `from` to `to`, which are IPv4 addresses.
fn owner(table: &str, from: SocketAddr, to: SocketAddr) -> Option<u32> {
    // A socket that its program has closed is listed as root's, but in another state.
    const ESTABLISHED: &str = "01";
    let is = |field: &str, address: SocketAddr| {
        let SocketAddr::V4(address) = address else { return false };
        let plain = format!("{:08X}:{:04X}", u32::from_ne_bytes(address.ip().octets()), address.port());
        let mapped = format!("0000000000000000{:08X}{plain}", u32::from_ne_bytes([0, 0, 0xff, 0xff]));
        field == plain || field == mapped
    };

    table.lines().find_map(|line| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [_, local, remote, ESTABLISHED, _, _, _, user, ..] if is(local, from) && is(remote, to) => {
            user.parse().ok()
        }
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_is_known_by_its_callers_open_socket() {
        let table = "\
            0: 0100007F:1389 0100007F:9C40 01 00000000:00000000 00:00000000 00000000     0 0 1\n\
            1: 0100007F:9C40 0100007F:1389 01 00000000:00000000 00:00000000 00000000  1000 0 2\n\
            2: 0100007F:9C41 0100007F:1389 05 00000000:00000000 00:00000000 00000000     0 0 0\n\
            3: 0000000000000000FFFF00000100007F:9C42 0000000000000000FFFF00000100007F:1389 01 0:0 0:0 0  1001 0 3\n";
        let from =
            |port| owner(table, SocketAddr::from(([127, 0, 0, 1], port)), "127.0.0.1:5001".parse().unwrap());

        assert_eq!([40000, 40001, 40002, 40003].map(from), [Some(1000), None, Some(1001), None]);
    }
}
