//! Two real API servers on one store. Each has a watch cache that lags on its own, and one at a time may crash.

use std::net::{Ipv4Addr, TcpListener};
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, LazyLock};

use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::store::{Connection, MemoryStore};
use crate::world::{ApiServer, World};
use crate::{chance, trace};

/// Both ranges are small, so that Services compete for them.
pub const NODE_PORTS: RangeInclusive<u16> = 30000..=30003;
const SERVICE_RANGE: &str = "10.96.0.0/29";

/// The servers must listen, although nothing connects. They share the number of this socket's port, as the Service
/// `kubernetes` requires, and each start takes another loopback address.
static PORT: LazyLock<TcpListener> =
    LazyLock::new(|| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap_or_else(|error| trace::fail(error)));
static STARTS: AtomicU8 = AtomicU8::new(1);

/// Returns when both servers are ready.
pub async fn start(world: &Arc<World>) -> anyhow::Result<()> {
    let store = MemoryStore::new(world.clone());
    let (first, second) = tokio::try_join!(start_one(world, &store, 1), start_one(world, &store, 2))?;

    tokio::spawn(restart(world.clone(), store.clone(), first));
    tokio::spawn(restart(world.clone(), store, second));
    Ok(())
}

async fn start_one(world: &World, store: &Arc<MemoryStore>, number: u8) -> anyhow::Result<ApiServer> {
    let life = CancellationToken::new();
    let connection = Arc::new(Connection { store: store.clone(), server: number, life: life.clone() });
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let certificate = rcgen::CertificateParams::new(["localhost".to_owned()])?.self_signed(&key)?;

    let mut config =
        kube_apiserver::Config::new(connection, certificate.pem().into(), key.serialize_pem().into());
    config.bind_address = Ipv4Addr::new(127, 0, 1, STARTS.fetch_add(1, Ordering::Relaxed)).into();
    config.secure_port = PORT.local_addr()?.port();
    config.security.advertise_address = Ipv4Addr::new(192, 0, 2, number).into();
    config.security.service_cidrs = vec![SERVICE_RANGE.parse()?];
    config.security.node_ports = NODE_PORTS;

    let (handle, prepared) = kube_apiserver::prepare(config).await?;
    tokio::spawn(prepared.run(life.clone()));
    handle.ready().await;

    trace::line("simulation", format_args!("API server {number} is ready"));
    let server = ApiServer { number, handle, life };
    world.api_servers.lock().push(server.clone());
    Ok(server)
}

async fn restart(world: Arc<World>, store: Arc<MemoryStore>, mut server: ApiServer) {
    loop {
        server.life.cancelled().await;
        sleep(chance::within_millis([500, 30_000])).await;
        server = start_one(&world, &store, server.number).await.unwrap_or_else(|error| trace::fail(error));
    }
}
