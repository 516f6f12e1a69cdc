//! An admission server as a policy engine has one: a mutating webhook labels each new pod, and a validating one allows it.

use std::sync::Arc;

use anyhow::{Result, anyhow};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::{Request, Response, header};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use rustls::pki_types::PrivateKeyDer;
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

use super::api::Api;

/// The label that the mutating webhook adds.
pub const LABEL: &str = "admitted";

pub struct Webhook {
    listener: TcpListener,
    acceptor: TlsAcceptor,
}

impl Webhook {
    pub async fn register(api: &Api) -> Result<Webhook> {
        let identity = private_key::self_signed(vec!["127.0.0.1".to_owned()])?;
        let key = PrivateKeyDer::Pkcs8(identity.signing_key.serialize_der().into());
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let mut tls = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(vec![identity.cert.der().clone()], key)?;
        tls.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        let listener = TcpListener::bind("127.0.0.1:0").await?;

        for step in ["mutating", "validating"] {
            let url = format!("https://{}/{step}", listener.local_addr()?);
            let rule = json!({"apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"],
                "operations": ["CREATE", "UPDATE"]});
            let exempt =
                json!({"key": "kubernetes.io/metadata.name", "operator": "NotIn", "values": ["kube-system"]});
            let webhook = json!({"name": "pods.example.test", "rules": [rule], "sideEffects": "None",
                "namespaceSelector": {"matchExpressions": [exempt]}, "admissionReviewVersions": ["v1"],
                "clientConfig": {"url": url, "caBundle": STANDARD.encode(identity.cert.pem())}});
            let path = format!("/apis/admissionregistration.k8s.io/v1/{step}webhookconfigurations");
            api.create(&path, &json!({"metadata": {"name": "pods"}, "webhooks": [webhook]})).await?;
        }
        Ok(Webhook { listener, acceptor: Arc::new(tls).into() })
    }

    pub async fn run(self) -> Result<()> {
        loop {
            let (stream, _) = self.listener.accept().await?;
            tokio::spawn(serve(self.acceptor.clone(), stream));
        }
    }
}

async fn serve(acceptor: TlsAcceptor, stream: TcpStream) -> Result<()> {
    stream.set_nodelay(true)?;
    let stream = TokioIo::new(acceptor.accept(stream).await?);
    let server = auto::Builder::new(TokioExecutor::new());
    server.serve_connection(stream, service_fn(review)).await.map_err(|error| anyhow!("{error}"))
}

async fn review(request: Request<Incoming>) -> Result<Response<Full<Bytes>>> {
    let mutates = request.uri().path() == "/mutating";
    let review: Value = serde_json::from_slice(&request.into_body().collect().await?.to_bytes())?;

    let mut response = json!({"uid": review["request"]["uid"], "allowed": true});
    if mutates {
        let patch = json!([{"op": "add", "path": format!("/metadata/labels/{LABEL}"), "value": "true"}]);
        response["patchType"] = json!("JSONPatch");
        response["patch"] = json!(STANDARD.encode(patch.to_string()));
    }

    let answer =
        json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response});
    Ok(Response::builder()
        .header(header::CONTENT_TYPE, "application/json")
        .body(Full::from(answer.to_string()))?)
}
