//! Starts servers within a test, with the API server's configuration that `isopod server` builds.

use two_servers::TwoServers;

use super::api_config::apiserver_config;

pub async fn start_two_servers() -> TwoServers {
    TwoServers::start_with(|data_dir, pki, store| {
        let server = super::Config::of(&format!(
            "--node-name a --bind-address 127.0.0.1 --https-listen-port 0 --data-dir {}",
            data_dir.display()
        ));
        apiserver_config(&server.unwrap().api, pki, store).unwrap()
    })
    .await
}
