//! Requests through the proxy to servers on this machine's loopback.

mod annotations;
mod beside_nginx;
mod budget;
mod cluster_certificates;
mod connections;
pub mod console;
mod dead_machines;
mod gateways;
mod global;
mod guards;
mod hosts;
mod operation;
mod peers;
mod rechecks;
mod restrictions;
mod snippets;
mod uploads;

use std::collections::HashMap;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Empty, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use k8s_openapi::api::core::v1::{ConfigMap, Secret, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::{TlsAcceptor, TlsConnector};
use tokio_util::sync::CancellationToken;

use self::peers::*;
use crate::CONTROLLER;
use crate::config::backend::Backend;
use crate::config::certificates::Resolver;
use crate::config::claims::record::Record;
use crate::config::gateway::filters::{Filters, Mirror};
use crate::config::gateway::rules::{Action, Conditions, Layer, Retry, Rule, RuleTable, Target};
use crate::config::objects::Objects;
use crate::config::routes::Path;
use crate::config::settings::{Settings, ranges};
use crate::config::table::{self, Table};
use crate::confined::proxy::Tables;
use crate::confined::server;
use crate::confined::workers::Workers;

/// For what is sure to happen.
const PATIENCE: Duration = Duration::from_secs(30);

#[derive(Default)]
struct Api {
    services: HashMap<String, Service>,
    slices: HashMap<String, Vec<EndpointSlice>>,
    secrets: HashMap<String, Secret>,
    config_maps: HashMap<String, ConfigMap>,
    settings: Settings,
}

impl Objects for Api {
    fn service(&self, key: &str) -> Option<Service> {
        self.services.get(key).cloned()
    }
    fn slices(&self, service: &str) -> Vec<EndpointSlice> {
        self.slices.get(service).cloned().unwrap_or_default()
    }
    fn config_map(&self, key: &str) -> Option<ConfigMap> {
        self.config_maps.get(key).cloned()
    }
    fn secret(&self, key: &str) -> Option<Secret> {
        self.secrets.get(key).cloned()
    }
}

impl Api {
    /// A service, of the namespace `ns` unless `name` has another, with port 80 `web` at the given endpoints.
    fn serve(&mut self, name: &str, protocol: Value, endpoints: &[SocketAddr]) {
        let key = if name.contains('/') { name.to_owned() } else { format!("ns/{name}") };
        let service = json!({"spec": {"ports": [{"name": "web", "port": 80, "appProtocol": protocol}]}});
        self.services.insert(key.clone(), apimachinery::object::typed(&service).unwrap());
        let slices = endpoints.iter().map(|address| {
            let slice = json!({"addressType": "IPv4", "ports": [{"name": "other", "port": 1}, {"name": "web", "port": address.port()}],
                "endpoints": [{"addresses": [address.ip().to_string()]},
                    {"addresses": ["127.0.0.9"], "conditions": {"ready": false}}]});
            apimachinery::object::typed(&slice).unwrap()
        });
        self.slices.insert(key, slices.collect());
    }
}

fn ingress(name: &str, spec: Value) -> Ingress {
    apimachinery::object::typed(&json!({"metadata": {"namespace": "ns", "name": name}, "spec": spec}))
        .unwrap()
}

fn path(path: &str, service: &str) -> Value {
    json!({"path": path, "pathType": "Prefix", "backend": {"service": {"name": service, "port": {"number": 80}}}})
}

const NGINX: &str = "nginx.ingress.kubernetes.io";
/// `ann:secret`.
const ANN: &str = "Authorization: Basic YW5uOnNlY3JldA==\r\n";

/// An Ingress for `a.test`; annotations without a domain are ingress-nginx's.
fn annotated(name: &str, paths: Value, annotations: &[(&str, &str)]) -> Ingress {
    let mut ingress = ingress(name, json!({"rules": [{"host": "a.test", "http": {"paths": paths}}]}));
    let key = |key: &str| if key.contains('/') { key.to_owned() } else { format!("{NGINX}/{key}") };
    ingress.metadata.annotations = Some(annotations.iter().map(|(k, v)| (key(k), v.to_string())).collect());
    ingress
}

fn secret(data: &[(&str, &str)]) -> Secret {
    let data = data.iter().map(|(k, v)| (k.to_string(), k8s_openapi::ByteString(v.as_bytes().to_vec())));
    Secret { data: Some(data.collect()), ..Secret::default() }
}

fn make(ingresses: &[Ingress], api: &Api, exclusive: bool) -> Table {
    table::make(
        ingresses.to_vec(),
        api,
        &Record::default().rank(table::claims(ingresses), exclusive),
        &Settings { exclusive_hosts: exclusive, ..api.settings.clone() },
    )
}

fn reasons(table: &Table) -> String {
    table.warnings.iter().map(|w| w.reason).collect::<Vec<_>>().join(" ")
}

async fn with_backend() -> (Running, Api) {
    let mut api = Api::default();
    api.serve("one", Value::Null, &[backend("one").await]);
    (start().await, api)
}

async fn send(running: &Running, request: &str) -> String {
    exchange(TcpStream::connect(running.http).await.unwrap(), request).await
}

async fn backend(name: &'static str) -> SocketAddr {
    listen(move |stream| echo(name.to_owned(), stream)).await
}

/// Responds with the request it received; `/switch` upgrades to an echo protocol.
async fn echo(
    name: String,
    stream: impl tokio::io::AsyncRead + tokio::io::AsyncWrite + Send + Unpin + 'static,
) {
    let service = service_fn(move |mut request: Request<Incoming>| {
        let mut text = format!("{name} {:?} {}\n", request.version(), request.uri());
        async move {
            if request.uri().path() == "/switch" {
                let upgrade = hyper::upgrade::on(&mut request);
                tokio::spawn(async move {
                    let Ok(stream) = upgrade.await else { return };
                    let (mut reading, mut writing) = tokio::io::split(TokioIo::new(stream));
                    let _ = tokio::io::copy(&mut reading, &mut writing).await;
                });
                let response = Response::builder()
                    .status(StatusCode::SWITCHING_PROTOCOLS)
                    .header("connection", "upgrade")
                    .header("upgrade", "echo");
                return Ok::<_, hyper::Error>(response.body(Full::<Bytes>::default()).unwrap());
            }
            for (header, value) in request.headers() {
                text.push_str(&format!("{header}: {}\n", value.to_str().unwrap()));
            }
            text.push_str(&String::from_utf8_lossy(&request.into_body().collect().await?.to_bytes()));
            Ok(Response::new(Full::from(Bytes::from(text))))
        }
    });
    let mut builder = Builder::new(TokioExecutor::new());
    builder.http1().max_headers(1000);
    builder.http2().max_header_list_size(1 << 20);
    let _ = builder.serve_connection_with_upgrades(TokioIo::new(stream), service).await;
}

struct Running {
    tables: Arc<Tables>,
    resolver: Arc<Resolver>,
    tls: TlsAcceptor,
    http: SocketAddr,
    https: SocketAddr,
    stop: CancellationToken,
}

async fn start() -> Running {
    let tables = Arc::<Tables>::default();
    let workers = Arc::new(Workers::new(tables.clone()));
    let resolver = Arc::new(Resolver::new().unwrap());
    let mut tls = ServerConfig::builder_with_provider(rustls::crypto::aws_lc_rs::default_provider().into())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_cert_resolver(resolver.clone());
    tls.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    let stop = CancellationToken::new();
    let (http, https) =
        (TcpListener::bind("127.0.0.1:0").await.unwrap(), TcpListener::bind("127.0.0.1:0").await.unwrap());
    let (http_address, https_address) = (http.local_addr().unwrap(), https.local_addr().unwrap());
    let port = https_address.port();
    tokio::spawn(server::serve(http, None, port, workers.clone(), stop.clone()));
    let tls = TlsAcceptor::from(Arc::new(tls));
    tokio::spawn(server::serve(https, Some(tls.clone()), port, workers.clone(), stop.clone()));
    Running { tables, resolver, tls, http: http_address, https: https_address, stop }
}

impl Running {
    /// Returns the reasons of the warnings.
    fn apply(&self, ingresses: Vec<Ingress>, api: &Api) -> String {
        let table = make(&ingresses, api, api.settings.exclusive_hosts);
        let reasons = reasons(&table);
        self.tables.settings.store(Arc::new(api.settings.clone()));
        self.tables.routes.store(Arc::new(table.routes));
        self.resolver.certificates.store(Arc::new(table.certificates));
        reasons
    }

    /// Status and body of a request of HTTP/1.1; `head` is what follows its method.
    async fn get(&self, host: &str, path: &str, head: &str) -> String {
        send(self, &get(host, path, head)).await
    }
}

fn status(response: &str) -> &str {
    response.get(9..12).unwrap_or(response)
}

#[tokio::test]
async fn requests_reach_the_service_of_their_host_and_path() {
    let (one, two) = (backend("one").await, backend("two").await);
    let mut api = Api::default();
    // An endpoint that refuses connections causes no failed requests.
    let (gone, _socket) = refusing();
    api.serve("one", Value::Null, &[one, gone]);
    api.serve("two", Value::Null, &[two]);
    api.serve("none", Value::Null, &[]);
    let running = start().await;
    let paths = json!({"paths": [path("/", "one"), path("/two", "two"), path("/none", "none"), path("/typo", "typo")]});
    running.apply(vec![ingress("a", json!({"rules": [{"host": "a.test", "http": paths}]}))], &api);
    for (host, path, want) in [
        ("a.test", "/x?y=1", "200"),
        ("A.test:8080", "/", "200"),
        ("a.test", "/two", "200"),
        ("a.test", "/none", "503"),
        ("a.test", "/typo", "503"),
        ("a.test", "/two/../none", "400"),
        ("b.test", "/", "404"),
    ] {
        let response = running.get(host, path, "").await;
        assert_eq!(status(&response), want, "{host}{path}: {response}");
    }
    for _ in 0..4 {
        let head = "X-Forwarded-For: 203.0.113.1\r\nX-Own: 1\r\nKeep-Alive: 1\r\n";
        let response = running.get("a.test", "/x?y=1", head).await;
        for line in [
            "one HTTP/1.1 /x?y=1\n",
            "host: a.test\n",
            "x-own: 1\n",
            "x-forwarded-for: 127.0.0.1\n",
            "x-forwarded-proto: http\n",
        ] {
            assert!(response.contains(line), "{line} {response}");
        }
        assert!(!response.contains("203.0.113.1") && !response.contains("keep-alive: 1"), "{response}");
    }
    // A new table takes effect on an open connection.
    let mut open = TcpStream::connect(running.http).await.unwrap();
    let mut ask = async || {
        open.write_all(b"GET /two HTTP/1.1\r\nHost: a.test\r\n\r\n").await.unwrap();
        let mut buffer = vec![0; 4096];
        let n = open.read(&mut buffer).await.unwrap();
        String::from_utf8_lossy(&buffer[..n]).into_owned()
    };
    assert!(ask().await.contains("two HTTP/1.1"));
    let other = json!({"defaultBackend": {"service": {"name": "one", "port": {"name": "web"}}}});
    running.apply(vec![ingress("b", other)], &api);
    assert!(ask().await.contains("one HTTP/1.1"));
    running.stop.cancel();
}

#[tokio::test]
async fn protocols_switch_through_the_proxy() {
    let running = start().await;
    let mut api = Api::default();
    api.serve("one", Value::Null, &[backend("one").await]);
    running.apply(vec![ingress("a", json!({"rules": [{"http": {"paths": [path("/", "one")]}}]}))], &api);
    let mut stream = TcpStream::connect(running.http).await.unwrap();
    stream
        .write_all(b"GET /switch HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: echo\r\n\r\n")
        .await
        .unwrap();
    let mut buffer = vec![0; 4096];
    let n = stream.read(&mut buffer).await.unwrap();
    let head = String::from_utf8_lossy(&buffer[..n]).to_lowercase();
    assert!(head.starts_with("http/1.1 101") && head.contains("upgrade: echo"), "{head}");
    stream.write_all(b"hello").await.unwrap();
    let mut echo = [0; 5];
    tokio::time::timeout(Duration::from_secs(5), stream.read_exact(&mut echo)).await.unwrap().unwrap();
    assert_eq!(&echo, b"hello");
}

#[tokio::test]
async fn tls_picks_certificates_by_name_and_speaks_http2() {
    let running = start().await;
    let mut api = Api::default();
    let one = backend("one").await;
    api.serve("one", Value::Null, &[one]);
    api.serve("grpc", json!("kubernetes.io/h2c"), &[one]);
    let own = rcgen::generate_simple_self_signed(vec!["a.test".to_owned(), "*.b.test".to_owned()]).unwrap();
    let secret: Secret = apimachinery::object::typed(&json!({"type": "kubernetes.io/tls"})).unwrap();
    let data = [("tls.crt", own.cert.pem()), ("tls.key", own.signing_key.serialize_pem())];
    let data = data.map(|(name, pem)| (name.to_owned(), k8s_openapi::ByteString(pem.into_bytes())));
    api.secrets.insert("ns/tls".into(), Secret { data: Some(data.into()), ..secret });
    let paths = json!({"paths": [path("/", "one"), path("/grpc", "grpc")]});
    let rules = json!([{"host": "a.test", "http": paths}, {"host": "x.b.test", "http": paths}]);
    let spec =
        json!({"rules": rules, "tls": [{"secretName": "tls", "hosts": ["a.test"]}, {"secretName": "tls"}]});
    running.apply(vec![ingress("a", spec.clone())], &api);

    let response = running.get("a.test", "/x?y=1", "").await;
    let location = format!("location: https://a.test:{}/x?y=1", running.https.port());
    assert!(status(&response) == "308" && response.contains(&location), "{response}");
    let mut plain = ingress("a", spec);
    plain.metadata.annotations = Some([("ingress.isopod.local/ssl-redirect".into(), "false".into())].into());
    running.apply(vec![plain], &api);
    assert_eq!(status(&running.get("a.test", "/", "").await), "200");

    let mut roots = RootCertStore::empty();
    roots.add(own.cert.der().clone()).unwrap();
    let mut config =
        ClientConfig::builder_with_provider(rustls::crypto::aws_lc_rs::default_provider().into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec()];
    let connector = TlsConnector::from(Arc::new(config));
    let connect = async |name: &'static str| {
        let stream = TcpStream::connect(running.https).await.unwrap();
        connector.connect(ServerName::try_from(name).unwrap(), stream).await
    };
    for (host, path, want) in [
        ("a.test", "/", "one HTTP/1.1 /\n"),
        ("x.b.test", "/", "one HTTP/1.1 /\n"),
        ("a.test", "/grpc", "one HTTP/2.0 http://a.test/grpc\n"),
    ] {
        let stream = connect(host).await.unwrap();
        let (mut sender, connection) =
            hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await.unwrap();
        tokio::spawn(connection);
        let request =
            Request::get(format!("https://{host}{path}")).header("cookie", "a=1").header("cookie", "b=2");
        let request = request.header("x-large", "a".repeat(60_000));
        let response = sender.send_request(request.body(Empty::<Bytes>::new()).unwrap()).await.unwrap();
        let body = response.into_body().collect().await.unwrap().to_bytes();
        let body = String::from_utf8_lossy(&body);
        assert!(body.starts_with(want) && body.contains("x-forwarded-proto: https\n"), "{body}");
        assert!(body.contains("cookie: a=1; b=2\n"), "{body}");
    }
    // A name without a certificate gets the untrusted fallback.
    assert!(connect("c.test").await.is_err());
}

/// Closes the first connection, answers 500 on the second, and its request's body after that. Counts connections.
async fn recovering() -> (SocketAddr, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, count) = (listener.local_addr().unwrap(), Arc::new(AtomicUsize::new(0)));
    let counted = count.clone();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut buffer = vec![0; 4096];
            let mut length = 0;
            while !String::from_utf8_lossy(&buffer[..length]).contains("the body") {
                length += stream.read(&mut buffer[length..]).await.unwrap();
            }
            let status = match counted.fetch_add(1, Ordering::SeqCst) {
                0 => continue,
                1 => "500 Internal Server Error",
                _ => "200 OK",
            };
            let head = format!("HTTP/1.1 {status}\r\nContent-Length: 8\r\nConnection: close\r\n\r\nthe body");
            stream.write_all(head.as_bytes()).await.unwrap();
        }
    });
    (address, count)
}

#[tokio::test]
async fn routes_send_requests_again_and_to_mirrors() {
    let running = start().await;
    let path = Path::prefix("/");
    for (attempts, codes, want) in
        [(0, vec![], "503"), (1, vec![], "500"), (1, vec![500], "500"), (2, vec![500], "200")]
    {
        let ((address, count), (mirror, mirrored)) = (recovering().await, recovering().await);
        let backend = |address| Arc::new(Backend::new("ns/web:80".into(), vec![address], false));
        let target = Target { backend: Some(backend(address)), weight: 1, filters: Filters::default() };
        let mirrors = vec![Arc::new(Mirror::new(backend(mirror), (1, 1)))];
        let action = Action {
            filters: Filters { mirrors, ..Filters::default() },
            retry: Some(Retry { attempts, codes, backoff: Duration::ZERO }),
            targets: vec![target],
            ..Action::default()
        };
        let conditions = Conditions { path: path.clone(), method: None, headers: vec![], query: vec![] };
        let mut table = RuleTable::default();
        let rule = Rule { conditions, action: Arc::new(action), excluded: Arc::default() };
        table.shared.add(Layer::Http, running.http.port(), "", rule);
        running.tables.rules.store(Arc::new(table));
        let mut stream = TcpStream::connect(running.http).await.unwrap();
        let request = "POST / HTTP/1.1\r\nHost: a\r\nConnection: close\r\nContent-Length: 8\r\n\r\nthe body";
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        assert_eq!(status(&response), want, "{attempts} {response}");
        assert_eq!(count.load(Ordering::SeqCst), attempts as usize + 1);
        let copied = async {
            while mirrored.load(Ordering::SeqCst) == 0 {
                tokio::task::yield_now().await
            }
        };
        tokio::time::timeout(Duration::from_secs(10), copied).await.unwrap();
    }
    running.stop.cancel();
}

#[test]
fn ingresses_belong_to_the_controller_of_their_class() {
    let class = |name: &str, controller: &str, default: &str| -> IngressClass {
        apimachinery::object::typed(&json!({"metadata": {"name": name, "annotations":
            {"ingressclass.kubernetes.io/is-default-class": default}}, "spec": {"controller": controller}}))
        .unwrap()
    };
    let ours = [class("isopod", CONTROLLER, "true"), class("nginx", "k8s.io/ingress-nginx", "false")];
    let theirs = [class("isopod", CONTROLLER, "false"), class("nginx", "k8s.io/ingress-nginx", "true")];
    let taken_over = [class("isopod", CONTROLLER, "true"), class("nginx", CONTROLLER, "false")];
    for (class, annotation, classes, want) in [
        (json!("isopod"), None, &ours, true),
        (json!("nginx"), None, &ours, false),
        (json!("typo"), None, &ours, false),
        (Value::Null, None, &ours, true),
        (Value::Null, None, &theirs, false),
        (Value::Null, Some("isopod"), &theirs, true),
        (Value::Null, Some("nginx"), &ours, false),
        (Value::Null, Some("nginx"), &taken_over, true),
    ] {
        let mut ingress = ingress("a", json!({"ingressClassName": class}));
        let annotations =
            annotation.map(|a: &str| [("kubernetes.io/ingress.class".to_owned(), a.to_owned())].into());
        ingress.metadata.annotations = annotations;
        assert_eq!(table::is_ours(&ingress, classes), want, "{class} {annotation:?}");
    }
}
