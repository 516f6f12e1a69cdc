//! What a server needs to know of itself to take part in a cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use apimachinery::status::Status;
use jiff::Timestamp;

use crate::capacity::Gauge;
use crate::expiries::Expiries;
use crate::tasks::Tasks;

/// The flag that the marker gets from the cluster that a server joins or restores.
pub const ENCRYPTION_FLAG: &str = "encryption-provider-config";
/// The store's peer port.
pub const PEER_PORT: u16 = 2380;

/// Values by flag; a flag with its default of nothing has an empty one.
pub type Settings = BTreeMap<String, String>;

#[derive(Clone)]
pub struct Config {
    pub data_dir: PathBuf,
    /// This server's node name.
    pub name: String,
    /// Where the other servers reach this one.
    pub address: IpAddr,
    /// The port of the API server, which is assumed to be the same on all servers.
    pub api_port: u16,
    /// The names and addresses that flags add to the API server's certificate.
    pub extra_names: Vec<String>,
    /// Isopod's version, as it is reported to the other servers.
    pub version: String,
    /// While that version is on trial: the installed one.
    pub installed_version: Option<String>,

    /// The server whose cluster to join.
    pub server: Option<String>,
    pub token: Option<String>,
    pub token_file: Option<PathBuf>,
    pub has_external_datastore: bool,
    /// Whether the cluster may have other servers.
    pub may_have_others: bool,
    pub durable_writes: bool,
    pub encryption_provider_config: Option<PathBuf>,
    /// Whether its flags forbid Isopod to begin encrypting Secrets with a key of its own.
    pub declines_encryption: bool,

    /// The flags that are immutable once the cluster exists.
    pub fixed_flags: Settings,
    /// The cluster-wide flags that this server runs with.
    pub shared_flags: Settings,
    /// Those of them that the user has not set here, and that a join takes from the cluster.
    pub inherits: BTreeSet<String>,
    pub protections: Protections,

    /// Returns when this server's newest snapshot was saved.
    pub last_snapshot: Arc<dyn Fn() -> Option<Timestamp> + Send + Sync>,
    /// The background tasks whose outcomes this server reports.
    pub tasks: Tasks,
    /// What this server reports as about to expire.
    pub expiries: Expiries,
    /// What this server reports of its limits.
    pub capacity: Gauge,
    pub progress: Progress,
}

/// A server's settings for admission, audit, authentication and the like, as far as other servers see them.
#[derive(Clone, Default)]
pub struct Protections {
    /// The settings of its own that it shows to a cluster that it joins. They have only the digests of files.
    pub offer: Settings,
    /// A digest of the settings that it runs with.
    pub digest: Option<String>,
    /// Refuses a new server that would serve with other settings. It gets that server's `offer`, which 0.7.0 lacks.
    pub check_join: Option<Arc<dyn Fn(Option<&Settings>) -> Result<(), Status> + Send + Sync>>,
}

/// Reports to the user who waits for the server to start.
#[derive(Clone, Copy)]
pub struct Progress {
    /// A step is done.
    pub step: fn(String),
}

impl Config {
    pub(crate) fn pki_dir(&self) -> PathBuf {
        self.data_dir.join("pki")
    }

    /// The URL of this server's member of the store.
    pub fn peer_url(&self) -> String {
        url(self.address, PEER_PORT)
    }

    /// The URL of the API server beside the member at `peer_url`.
    pub(crate) fn api_url(&self, peer_url: &str) -> Option<String> {
        let address: SocketAddr = peer_url.strip_prefix("https://")?.parse().ok()?;
        Some(url(address.ip(), self.api_port))
    }

    /// A single server called `a`.
    #[cfg(test)]
    pub(crate) fn for_test(data_dir: &std::path::Path) -> Config {
        Config {
            data_dir: data_dir.to_owned(),
            name: "a".into(),
            address: IpAddr::from([192, 0, 2, 2]),
            api_port: 6443,
            extra_names: Vec::new(),
            version: env!("CARGO_PKG_VERSION").into(),
            installed_version: None,
            server: None,
            token: None,
            token_file: None,
            has_external_datastore: false,
            may_have_others: false,
            durable_writes: true,
            encryption_provider_config: None,
            declines_encryption: false,
            fixed_flags: Settings::new(),
            shared_flags: Settings::new(),
            inherits: BTreeSet::new(),
            protections: Default::default(),
            last_snapshot: Arc::new(|| None),
            tasks: Tasks::new("a".into()),
            expiries: Expiries::default(),
            capacity: Gauge::default(),
            progress: Progress { step: drop },
        }
    }
}

/// The URL of an HTTPS server.
pub fn url(host: IpAddr, port: u16) -> String {
    format!("https://{}", SocketAddr::new(host, port))
}
