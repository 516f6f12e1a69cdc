//! The subset of the gRPC health protocol that probes need.

use std::time::Duration;

use tonic::transport::Endpoint;

use api::{HealthCheckRequest, HealthCheckResponse, ServingStatus};

#[allow(dead_code, reason = "generated")]
mod api {
    include!(concat!(env!("OUT_DIR"), "/health.rs"));
}

pub async fn check(host: &str, port: u16, service: String, timeout: Duration) -> Result<(), String> {
    let address = crate::net::host_port(host, port);
    let work = async {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|e| e.to_string())?
            .user_agent("kube-probe/1.36")
            .map_err(|e| e.to_string())?;
        let channel = endpoint
            .connect()
            .await
            .map_err(|_| format!("timeout: failed to connect service \"{address}\" within {timeout:?}"))?;
        let mut grpc = tonic::client::Grpc::new(channel);
        grpc.ready().await.map_err(|e| e.to_string())?;
        let codec = tonic_prost::ProstCodec::<HealthCheckRequest, HealthCheckResponse>::default();
        let path = http::uri::PathAndQuery::from_static("/grpc.health.v1.Health/Check");
        let answer = grpc.unary(tonic::Request::new(HealthCheckRequest { service }), path, codec).await;
        match answer {
            Ok(answer) if answer.get_ref().status() == ServingStatus::Serving => Ok(()),
            Ok(answer) => Err(format!(
                "service unhealthy (responded with \"{}\")",
                match answer.get_ref().status() {
                    ServingStatus::NotServing => "NOT_SERVING",
                    ServingStatus::ServiceUnknown => "SERVICE_UNKNOWN",
                    _ => "UNKNOWN",
                }
            )),
            Err(status) if status.code() == tonic::Code::Unimplemented => {
                Err("this server does not implement the grpc health protocol (grpc.health.v1.Health)".into())
            }
            Err(status) => Err(format!("error: health rpc failed: {}", status.message())),
        }
    };
    tokio::time::timeout(timeout, work)
        .await
        .unwrap_or_else(|_| Err(format!("timeout: health rpc did not complete within {timeout:?}")))
}
