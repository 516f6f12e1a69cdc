//! Requests to extension servers: to a ready endpoint of their service, over TLS with the front-proxy certificate.

use std::sync::Arc;

use apimachinery::status::Status;
use http::{Request, Response, header};
use hyper::body::Incoming;
use outbound::{Clients, Trust};
use serde_json::Value;

use crate::http::Body;
use crate::interfaces::Objects;
use crate::proxy::dial::{forward, unavailable};
use crate::renewable::Renewable;
use crate::service_reference::{self, ServiceReference};

pub struct Transport {
    pub identity: Option<Arc<Renewable>>,
    clients: Clients,
}

impl Transport {
    pub fn new(identity: Option<(&[u8], &[u8])>) -> anyhow::Result<Transport> {
        let identity = identity.map(|(certificate, key)| Renewable::new(certificate, key)).transpose()?;
        Ok(Transport { identity, clients: Clients::default() })
    }

    /// Sends a request to the service of an APIService's spec and returns the response head.
    pub async fn send(
        &self,
        objects: &dyn Objects,
        spec: &Value,
        mut request: Request<Body>,
    ) -> Result<Response<Incoming>, Status> {
        let service = ServiceReference::new(&spec["service"]);
        request.extensions_mut().insert(service.addresses(objects).map_err(unavailable)?);
        request.headers_mut().remove(header::HOST);

        let trust = match spec["insecureSkipTLSVerify"].as_bool() {
            Some(true) => Trust::Anybody,
            _ => service_reference::trust(spec).map_err(|e| unavailable(format!("caBundle: {e}")))?,
        };
        let identity = self.identity.as_deref().map(Renewable::current);
        let client = self.clients.get(&trust, identity).map_err(unavailable)?;
        forward(&client, &service.url(""), request).await
    }
}

#[cfg(test)]
mod tests {
    use base64::prelude::*;
    use serde_json::json;

    use super::*;
    use crate::security::testing::FakeObjects;

    #[tokio::test]
    async fn only_trusted_server_certificates_are_accepted() {
        let transport = Transport::new(None).unwrap();
        tls_cases::check(async |server| {
            let objects = FakeObjects::default();
            let service = json!({"metadata": {"namespace": "a", "name": "hook"},
                "spec": {"type": "ExternalName", "externalName": "127.0.0.1"}});
            objects.put("", "services", service);
            let spec = json!({"service": {"namespace": "a", "name": "hook", "port": server.address.port()},
                "caBundle": BASE64_STANDARD.encode(&server.bundle)});
            let _ = transport.send(&objects, &spec, Request::new(Body::Empty)).await;
        })
        .await;
    }
}
