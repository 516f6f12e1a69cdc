//! The KMS v2 API (KEP-3299): its messages, the calls over a plugin's unix socket, and the storage format of encrypted
//! values.

use std::time::Duration;

use anyhow::{Result, bail};
use hyper_util::rt::TokioIo;
use tokio::net::UnixStream;
use tonic::transport::{Channel, Endpoint, Uri};

pub use messages::*;

#[allow(dead_code, reason = "generated")]
mod messages {
    include!(concat!(env!("OUT_DIR"), "/kms.rs"));
}

const KEY_ID_BYTES_MAX: usize = 1 << 10;
const SOURCE_BYTES_MAX: usize = 1 << 10;
const ANNOTATIONS_BYTES_MAX: usize = 32 << 10;

/// Validates a key ID; an error comes with upstream's code.
pub fn key_id_problem(key_id: &str) -> Option<(&'static str, String)> {
    match key_id.len() {
        0 => Some(("empty", "keyID is empty".to_owned())),
        n if n > KEY_ID_BYTES_MAX => Some((
            "too_long",
            format!("keyID is {n} bytes, which exceeds the max size of {KEY_ID_BYTES_MAX}"),
        )),
        _ => None,
    }
}

impl EncryptedObject {
    /// Validates all fields except the encrypted data.
    pub fn check_source(&self) -> Result<()> {
        if SourceType::try_from(self.encrypted_dek_source_type).is_err() {
            bail!("unknown encryptedDEKSourceType: {}", self.encrypted_dek_source_type);
        }
        match self.encrypted_dek_source.len() {
            0 => bail!("failed to validate encrypted DEK source: encrypted DEK source is empty"),
            n if n > SOURCE_BYTES_MAX => bail!(
                "failed to validate encrypted DEK source: encrypted DEK source is {n} bytes, which exceeds the max size \
                 of {SOURCE_BYTES_MAX}"
            ),
            _ => {}
        }
        if let Some((_, why)) = key_id_problem(&self.key_id) {
            bail!("failed to validate key id: {why}");
        }
        let mut total = 0;
        for (name, value) in &self.annotations {
            total += name.len() + value.len();
            let labels = name.split('.').count();
            if labels < 2 || !apimachinery::validation::is_dns1123_subdomain(name) {
                bail!(
                    "failed to validate annotations: annotations: Invalid value: {name:?}: should be a domain with at \
                     least two segments separated by dots"
                );
            }
        }
        if total > ANNOTATIONS_BYTES_MAX {
            bail!(
                "failed to validate annotations: total size of annotations is {total}, which exceeds the max size of \
                 {ANNOTATIONS_BYTES_MAX}"
            );
        }
        Ok(())
    }

    /// Validates an object read from the store.
    pub fn check(&self) -> Result<()> {
        self.check_source()?;
        if self.encrypted_data.is_empty() {
            bail!("encrypted data is empty");
        }
        Ok(())
    }
}

/// A plugin. Cheap to clone; connects when it is called.
#[derive(Clone)]
pub struct Plugin {
    channel: Channel,
    timeout: Duration,
}

/// Where a plugin listens: a path, or a name in the abstract name space.
pub fn socket(endpoint: &str) -> Option<&str> {
    let path = endpoint.strip_prefix("unix://")?;
    Some(path.strip_prefix("/@").map_or(path, |_| &path[1..]))
}

async fn connect(socket: &str) -> std::io::Result<UnixStream> {
    let Some(name) = socket.strip_prefix('@') else { return UnixStream::connect(socket).await };
    use std::os::linux::net::SocketAddrExt as _;
    let address = std::os::unix::net::SocketAddr::from_abstract_name(name)?;
    let stream = std::os::unix::net::UnixStream::connect_addr(&address)?;
    stream.set_nonblocking(true)?;
    UnixStream::from_std(stream)
}

impl Plugin {
    pub fn new(socket: &str, timeout: Duration) -> Plugin {
        let socket = socket.to_owned();
        let connector = tower::service_fn(move |_: Uri| {
            let socket = socket.clone();
            async move { connect(&socket).await.map(TokioIo::new) }
        });
        // The address is never resolved: the connector above dials the socket.
        let channel = Endpoint::from_static("http://localhost").connect_with_connector_lazy(connector);
        Plugin { channel, timeout }
    }

    async fn call<Q, A>(&self, path: &'static str, request: Q) -> Result<A, tonic::Status>
    where
        Q: prost::Message + Send + Sync + 'static,
        A: prost::Message + Default + Send + Sync + 'static,
    {
        let call = async {
            let mut grpc = tonic::client::Grpc::new(self.channel.clone());
            grpc.ready().await.map_err(|e| tonic::Status::unavailable(e.to_string()))?;
            let path = http::uri::PathAndQuery::from_static(path);
            let codec = tonic_prost::ProstCodec::<Q, A>::default();
            Ok(grpc.unary(tonic::Request::new(request), path, codec).await?.into_inner())
        };
        let late = |_| Err(tonic::Status::deadline_exceeded("context deadline exceeded"));
        tokio::time::timeout(self.timeout, call).await.unwrap_or_else(late)
    }

    pub async fn status(&self) -> Result<StatusResponse, tonic::Status> {
        self.call("/v2.KeyManagementService/Status", StatusRequest {}).await
    }

    pub async fn encrypt(&self, request: EncryptRequest) -> Result<EncryptResponse, tonic::Status> {
        self.call("/v2.KeyManagementService/Encrypt", request).await
    }

    pub async fn decrypt(&self, request: DecryptRequest) -> Result<DecryptResponse, tonic::Status> {
        self.call("/v2.KeyManagementService/Decrypt", request).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encrypted_objects_are_validated() {
        let good = EncryptedObject {
            encrypted_data: vec![1],
            key_id: "k".into(),
            encrypted_dek_source: vec![1],
            annotations: [("a.example.com".to_owned(), vec![1])].into(),
            encrypted_dek_source_type: SourceType::Seed.into(),
        };
        good.check().unwrap();
        let wrong: [(fn(&mut EncryptedObject), &str); 6] = [
            (|o| o.encrypted_data.clear(), "encrypted data is empty"),
            (|o| o.key_id.clear(), "failed to validate key id: keyID is empty"),
            (|o| o.key_id = "x".repeat(1025), "keyID is 1025 bytes, which exceeds the max size of 1024"),
            (|o| o.encrypted_dek_source = vec![0; 2000], "encrypted DEK source is 2000 bytes"),
            (
                |o| drop(o.annotations.insert("a".into(), vec![])),
                "should be a domain with at least two segments",
            ),
            (|o| o.encrypted_dek_source_type = 7, "unknown encryptedDEKSourceType: 7"),
        ];
        for (change, why) in wrong {
            let mut object = good.clone();
            change(&mut object);
            let error = object.check().unwrap_err().to_string();
            assert!(error.contains(why), "{error}");
        }
    }

    #[test]
    fn parses_socket_endpoints() {
        for (endpoint, want) in [
            ("unix:///var/run/kms.sock", Some("/var/run/kms.sock")),
            ("unix:///@kms", Some("@kms")),
            ("tcp://localhost:1", None),
        ] {
            assert_eq!(socket(endpoint), want);
        }
    }
}
