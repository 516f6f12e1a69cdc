//! The published console on real API servers that share a store. The tests take the places of the proxy and the browser.

use std::net::IpAddr;
use std::sync::atomic::{AtomicI64, AtomicUsize, Ordering};

use apimachinery::clock::Clock;
use bytes::Bytes;
use client::{ApiError, JsonApi};
use fixtures::{Certificate, Draft, Wait};
use http::Response;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use jiff::SignedDuration;
use kube_apiserver::authentication::trust::Revocable;
use serde_json::{Value, json};
use storage::{KeyRange, RangeRequest, RangeResponse, Revision, WatchStream, WriteOutcome, WriteRequest};
use tokio_util::sync::DropGuard;

use super::*;
use crate::logins::{IDLE_MAX, LINK_LIFETIME, Wanted};

const HOST: &str = "console.example.test";
const PREFIX: &str = "/registry/isopod-console-logins/";
const INGRESSES: &str = "/apis/networking.k8s.io/v1/namespaces/kube-system/ingresses";
const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
const QUESTIONS: [&str; 15] = [
    "cluster",
    "applications",
    "verdicts",
    "map",
    "problems",
    "why",
    "history",
    "changes",
    "evidence",
    "logs",
    "usage",
    "disks",
    "volumes",
    "sites",
    "manifest",
];

/// Counts the reads and writes of logins.
struct Counting {
    store: Arc<dyn Store>,
    reads: AtomicUsize,
    writes: AtomicUsize,
}

#[async_trait::async_trait]
impl Store for Counting {
    async fn range(&self, request: RangeRequest) -> Result<RangeResponse, storage::Error> {
        self.reads.fetch_add(1, Ordering::Relaxed);
        self.store.range(request).await
    }
    async fn write(&self, request: WriteRequest) -> Result<WriteOutcome, storage::Error> {
        self.writes.fetch_add(1, Ordering::Relaxed);
        self.store.write(request).await
    }
    async fn watch(&self, range: KeyRange, from: Revision) -> Result<WatchStream, storage::Error> {
        self.store.watch(range, from).await
    }
    async fn revision(&self) -> Result<Revision, storage::Error> {
        unreachable!()
    }
    async fn compact(&self, _: Revision) -> Result<(), storage::Error> {
        unreachable!()
    }
    async fn lease_grant(&self, _: i64) -> Result<i64, storage::Error> {
        unreachable!()
    }
    async fn lease_keep_alive(&self, _: i64) -> Result<(), storage::Error> {
        unreachable!()
    }
    async fn lease_revoke(&self, _: i64) -> Result<(), storage::Error> {
        unreachable!()
    }
    async fn size_bytes(&self) -> Result<u64, storage::Error> {
        unreachable!()
    }
}

/// A cluster whose console is published. `ada` may view and edit the namespace `shop`, by her credential `ada`.
struct Lab {
    servers: Vec<Handle>,
    config: kube_apiserver::Config,
    store: Arc<Counting>,
    /// The time stands still, but for the seconds that a test adds here.
    seconds: Arc<AtomicI64>,
    ca: Certificate,
    admin: kube::Client,
    ada: kube::Client,
    _stop: DropGuard,
    _directory: tempfile::TempDir,
}

impl Lab {
    async fn start(server_count: usize) -> Lab {
        let directory = tempfile::tempdir().unwrap();
        let disk = Arc::new(etcd::Directory::open(directory.path()).unwrap());
        let engine =
            etcd::Engine::open(disk, etcd::Options { sync: false, ..etcd::Options::default() }).unwrap();
        let store = Arc::new(Counting { store: Arc::new(engine), reads: 0.into(), writes: 0.into() });
        let seconds = Arc::new(AtomicI64::new(Timestamp::now().as_second()));
        let ca = Certificate::ca("clients");

        let own = Certificate::for_hosts(&["127.0.0.1"]);
        let mut config =
            kube_apiserver::Config::new(store.store.clone(), own.pem.into(), own.key_pem.clone().into());
        let now = seconds.clone();
        config.clock = Clock::from_fn(move || Timestamp::from_second(now.load(Ordering::Relaxed)).unwrap());
        (config.bind_address, config.secure_port) = (IpAddr::from([127, 0, 0, 1]), 0);
        config.security.client_ca = Some(ca.pem.clone().into());
        config.security.revocable =
            Some(Revocable { valid: ["ada".to_owned()].into(), ..Revocable::default() });
        config.security.tokens = Some("token,robot,1,system:masters\n".to_owned());
        config.security.service_account_signing_key = Some(own.key_pem.into());
        config.security.advertise_address = IpAddr::from([192, 0, 2, 1]);

        let stop = CancellationToken::new();
        let mut servers = Vec::new();
        for _ in 0..server_count {
            let (handle, prepared) = kube_apiserver::prepare(config.clone()).await.unwrap();
            let own_command: OwnCommand = Arc::new(|arguments| panic!("the console has run {arguments:?}"));
            serve_published(&handle, store.clone(), PREFIX, own_command, stop.clone());
            tokio::spawn(prepared.run(stop.clone()));
            handle.ready().await;
            servers.push(handle);
        }

        let admin = connect(&servers[0], &Draft::for_user("admin", "system:masters").signed_by(&ca), |_| {});
        let ada =
            connect(&servers[0], &Draft::for_user("ada", "isopod:credential:ada").signed_by(&ca), |_| {});
        let lab = Lab {
            servers,
            config,
            store,
            seconds,
            ca,
            admin,
            ada,
            _stop: stop.drop_guard(),
            _directory: directory,
        };
        lab.grant_rights().await;
        lab.publish().await;
        lab
    }

    async fn post(&self, path: &str, object: Value) {
        JsonApi::new(self.admin.clone()).post(path, &object).await.unwrap();
    }

    async fn delete(&self, path: &str) {
        assert!(JsonApi::new(self.admin.clone()).delete(path, None).await.unwrap());
    }

    async fn grant_rights(&self) {
        self.post("/api/v1/namespaces", json!({"metadata": {"name": "shop"}})).await;
        let of_logins = json!({"nonResourceURLs": [logins::PATH], "verbs": ["get", "post", "delete"]});
        let of_shop = json!({"apiGroups": ["", "apps"], "resources": ["*"], "verbs": ["*"]});

        for (name, rule, bindings, kind, subject) in [
            ("logins", of_logins, "clusterrolebindings", "Group", "system:authenticated"),
            ("shop", of_shop, "namespaces/shop/rolebindings", "User", "ada"),
        ] {
            let metadata = json!({"name": name});
            self.post(&format!("{RBAC}/clusterroles"), json!({"metadata": metadata, "rules": [rule]})).await;
            let binding = json!({
                "metadata": metadata,
                "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": name},
                "subjects": [{"kind": kind, "name": subject}],
            });
            self.post(&format!("{RBAC}/{bindings}"), binding).await;
        }
    }

    async fn publish(&self) {
        let ingress =
            json!({"metadata": {"name": ingress::console::INGRESS}, "spec": {"rules": [{"host": HOST}]}});
        self.post(INGRESSES, ingress).await;
        for server in &self.servers {
            assert!(server.registry().cache.catch_up().await.unwrap());
        }
    }

    fn pass(&self, time: SignedDuration) {
        self.seconds.fetch_add(time.as_secs(), Ordering::Relaxed);
    }

    /// How many requests the first API server has authenticated.
    async fn api_requests(&self) -> f64 {
        let request = Request::get("/metrics").body(Body::Empty).unwrap();
        let own = apimachinery::user::UserInfo::new("test", &["system:masters"]);
        let text = self.servers[0].call(request, own).await.into_body().collect(usize::MAX).await.unwrap();

        let attempts =
            str::from_utf8(&text).unwrap().lines().filter(|line| line.starts_with("authentication_attempts"));
        attempts.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()).sum()
    }

    fn browser(&self) -> Browser {
        Browser { server: self.servers[0].clone(), cookie: String::new(), changes: Vec::new() }
    }

    /// A browser that has redeemed a new link of `maker`.
    async fn log_in(&self, maker: &kube::Client, name: &str, may_restart: bool) -> Browser {
        let mut browser = self.browser();
        assert_eq!(browser.redeem(&link(maker, name, may_restart).await.unwrap()).await, 200);
        browser
    }
}

fn connect(
    server: &Handle,
    certificate: &Certificate,
    change: impl FnOnce(&mut kube::Config),
) -> kube::Client {
    use base64::Engine as _;

    let encode = |pem: &str| base64::engine::general_purpose::STANDARD.encode(pem);
    let mut config = kube::Config::new(format!("https://{}", server.address()).parse().unwrap());
    config.accept_invalid_certs = true;
    config.auth_info.client_certificate_data = Some(encode(&certificate.pem));
    config.auth_info.client_key_data = Some(encode(&certificate.key_pem).into());
    change(&mut config);
    config.try_into().unwrap()
}

/// Makes a login, and returns its link's secret.
async fn link(maker: &kube::Client, name: &str, may_restart: bool) -> Result<String, ApiError> {
    let created =
        logins::create(maker, &Wanted { name: name.into(), may_restart, namespace: "shop".into() }).await?;
    Ok(created.link.strip_prefix(&format!("https://{HOST}/#login=")).unwrap().to_owned())
}

async fn names(client: &kube::Client) -> Vec<String> {
    logins::list(client)
        .await
        .unwrap()
        .iter()
        .map(|login| format!("{}/{}", login.maker, login.name))
        .collect()
}

/// Sends what the page would send through the proxy.
#[derive(Clone)]
struct Browser {
    server: Handle,
    cookie: String,
    /// Headers that differ from the page's. An empty value removes its header.
    changes: Vec<(&'static str, String)>,
}

impl Browser {
    fn with(&self, name: &'static str, value: &str) -> Browser {
        let mut other = self.clone();
        other.changes.push((name, value.to_owned()));
        other
    }

    fn on(&self, server: &Handle) -> Browser {
        Browser { server: server.clone(), ..self.clone() }
    }

    /// `line` is a method and a path.
    async fn send(&self, line: &str) -> Response<Incoming> {
        let mut tls = x509::ServerVerifier::insecure().into_config().unwrap();
        tls.alpn_protocols = vec![ingress::console::PROTOCOL.into()];
        let stream = tokio::net::TcpStream::connect(self.server.address()).await.unwrap();
        stream.set_nodelay(true).unwrap();
        let name = "kubernetes.default.svc".try_into().unwrap();
        let stream = tokio_rustls::TlsConnector::from(Arc::new(tls)).connect(name, stream).await.unwrap();
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.unwrap();
        tokio::spawn(connection);

        let (method, uri) = line.split_once(' ').unwrap();
        let mut request = Request::builder()
            .method(method)
            .uri(uri)
            .header("host", HOST)
            .header("x-forwarded-proto", "https")
            .header("x-isopod-console", "1")
            .header("origin", format!("https://{HOST}"))
            .header("sec-fetch-site", "same-origin")
            .header("cookie", format!("of-a-tenant=grüße; {}", self.cookie).into_bytes())
            .body(Body::Empty)
            .unwrap();
        for (name, value) in &self.changes {
            match value.as_str() {
                "" => request.headers_mut().remove(*name),
                value => request.headers_mut().insert(*name, value.parse().unwrap()),
            };
        }
        sender.send_request(request).await.unwrap()
    }

    async fn status(&self, line: &str) -> u16 {
        self.send(line).await.status().as_u16()
    }

    async fn json(&self, line: &str) -> Value {
        serde_json::from_slice(&body(self.send(line).await).await).unwrap()
    }

    async fn redeem(&mut self, secret: &str) -> u16 {
        let response = self.with("x-isopod-link", secret).send("POST /session").await;
        if let Some(line) = response.headers().get("set-cookie") {
            let (cookie, attributes) = line.to_str().unwrap().split_once("; ").unwrap();
            assert!(cookie.starts_with("__Host-"));
            assert_eq!(attributes, "Max-Age=2592000; Path=/; Secure; HttpOnly; SameSite=Lax");
            self.cookie = cookie.to_owned();
        }
        response.status().as_u16()
    }

    /// Opens the stream of the map, and waits until it has listed the pods.
    async fn open_map(&self) -> Incoming {
        let mut stream = self.send("GET /api/map?namespace=shop").await.into_body();
        let mut text = Vec::new();
        while !String::from_utf8_lossy(&text).contains(r#""kind":"Pod""#) {
            text.extend(stream.frame().await.unwrap().unwrap().into_data().unwrap());
        }
        stream
    }
}

async fn body(response: Response<Incoming>) -> Bytes {
    response.into_body().collect().await.unwrap().to_bytes()
}

async fn ends_within(seconds: u64, stream: &mut Incoming) -> bool {
    let ending = async { while let Some(Ok(_)) = stream.frame().await {} };
    tokio::time::timeout(Duration::from_secs(seconds), ending).await.is_ok()
}

/// All that the page asks of the cluster, as methods and paths.
fn cluster_routes() -> Vec<String> {
    let questions =
        QUESTIONS.iter().map(|question| format!("GET /api/{question}?namespace=shop&name=web&kind=Pod"));
    questions.chain(["POST /api/restart?namespace=shop&name=web".to_owned()]).collect()
}

#[tokio::test]
async fn without_a_login_every_route_gives_the_small_page_and_costs_nothing() {
    let lab = Lab::start(1).await;
    assert_eq!(lab.browser().status("GET /").await, 401);
    assert_eq!(lab.store.reads.load(Ordering::Relaxed), 0, "nothing runs before a secret is presented");

    let real = lab.log_in(&lab.admin, "phone", true).await.cookie;
    let (used_link, _) = real.split_once('.').unwrap();
    let others =
        ["GET /", "GET /main.js", "GET /none", "POST /session", "OPTIONS /session", "DELETE /api/map"];
    let of_api_server =
        ["GET /api/v1/secrets", "GET /version", "GET /healthz", "GET /isopod/v1/console-logins"];
    let routes =
        [cluster_routes(), others.map(String::from).into(), of_api_server.map(String::from).into()].concat();

    let costs = async || (lab.api_requests().await, lab.store.reads.load(Ordering::Relaxed));
    let before = costs().await;
    assert!(before.0 > 0.0);
    for cookie in
        ["", "__Host-isopod-console=1.2", used_link, &format!("{used_link}.2"), &format!("{real}; {real}")]
    {
        let stranger = Browser { cookie: cookie.into(), ..lab.browser() }
            .with("authorization", "Bearer token")
            .with("x-isopod-link", "guess");
        for route in &routes {
            let response = stranger.send(route).await;
            assert_eq!(response.status(), 401, "{route} with {cookie}");
            assert!(response.headers().contains_key("strict-transport-security"));
            assert_eq!(response.headers()["clear-site-data"], r#""storage""#);
            assert_eq!(body(response).await, small_page::HTML, "{route} with {cookie}");
        }
    }
    assert_eq!(costs().await, before);
}

#[tokio::test]
async fn another_origin_can_use_neither_a_cookie_nor_a_link() {
    let lab = Lab::start(1).await;
    let browser = lab.log_in(&lab.admin, "phone", true).await;
    let secret = link(&lab.admin, "laptop", true).await.unwrap();

    let costs = async || (lab.api_requests().await, lab.store.reads.load(Ordering::Relaxed));
    assert_eq!(browser.status("GET /").await, 200);
    let before = costs().await;
    for (name, value) in [
        ("origin", "https://tenant.example.test"),
        ("origin", "http://console.example.test"),
        ("origin", "https://console.example.test:8443"),
        ("origin", "null"),
        ("sec-fetch-site", "same-site"),
        ("sec-fetch-site", "cross-site"),
        ("x-isopod-console", ""),
    ] {
        let mut foreign = browser.with(name, value);
        for route in cluster_routes() {
            assert_eq!(foreign.status(&route).await, 403, "{route} with {name}: {value}");
        }
        assert_eq!(foreign.redeem(&secret).await, 401, "{name}: {value}");
    }
    assert_eq!(costs().await, before);

    assert_eq!(lab.browser().redeem(&secret).await, 200, "the link is still unused");
    let following_a_link = browser.with("sec-fetch-site", "cross-site").with("x-isopod-console", "");
    assert_eq!(following_a_link.status("GET /").await, 200);
}

#[tokio::test]
async fn a_reading_login_sees_what_its_maker_may_and_changes_nothing() {
    let lab = Lab::start(1).await;
    let browser = lab.log_in(&lab.ada, "phone", false).await;

    let about = browser.json("GET /api/cluster").await;
    assert_eq!(
        [&about["user"], &about["namespace"], &about["seesAll"]],
        [&json!("ada"), &json!("shop"), &json!(false)]
    );
    assert_eq!(about["login"], json!({"name": "phone", "mayRestart": false}));
    assert_eq!(browser.status("GET /api/applications?namespace=shop").await, 200);
    assert_eq!(browser.status("GET /api/applications?namespace=kube-system").await, 403);
    assert_eq!(browser.status("GET /api/v1/namespaces/shop/secrets").await, 404);

    let impersonating = browser.with("impersonate-user", "admin").with("authorization", "Bearer token");
    assert_eq!(impersonating.json("GET /api/cluster").await["user"], "ada");

    for route in cluster_routes() {
        let (method, path) = route.split_once(' ').unwrap();
        let status = browser.status(&route).await;
        assert!(
            if method == "POST" { status == 403 } else { ![401, 405].contains(&status) },
            "{route}: {status}"
        );
        for other in ["PUT", "PATCH", "DELETE", "POST"].into_iter().filter(|other| *other != method) {
            assert_eq!(browser.status(&format!("{other} {path}")).await, 405, "{other} {path}");
        }
    }
}

#[tokio::test]
async fn a_login_with_the_right_restarts_only_by_post_and_where_its_maker_may() {
    let lab = Lab::start(1).await;
    let browser = lab.log_in(&lab.ada, "phone", true).await;

    for (route, expected) in [
        ("POST /api/restart?namespace=shop&name=missing", 404),
        ("POST /api/restart?namespace=kube-system&name=web", 403),
        ("POST /api/restart?name=web", 400),
        ("GET /api/restart?namespace=shop&name=web", 404),
    ] {
        assert_eq!(browser.status(route).await, expected, "{route}");
    }
}

/// Revoking a login computes its key, so another key would leave the logins of an earlier release valid.
#[tokio::test]
async fn a_login_is_stored_under_its_released_key() {
    let lab = Lab::start(1).await;
    link(&lab.ada, "phone", false).await.unwrap();

    let stored = lab.store.range(RangeRequest::new(KeyRange::prefix(PREFIX))).await.unwrap();
    let keys: Vec<_> = stored.kvs.iter().map(|kv| kv.key.clone()).collect();
    assert_eq!(keys, [include_str!("../../tests/released/login-key.txt").trim_end()]);
}

#[tokio::test]
async fn a_link_works_once_among_all_servers_and_only_in_time() {
    let lab = Lab::start(2).await;
    let secret = link(&lab.ada, "phone", false).await.unwrap();
    let (mut first, mut second) = (lab.browser(), lab.browser().on(&lab.servers[1]));

    let statuses = tokio::join!(first.redeem(&secret), second.redeem(&secret));
    std::assert_matches!(statuses, (200, 401) | (401, 200));
    let winner = if statuses.0 == 200 { first } else { second };
    for server in &lab.servers {
        assert_eq!(winner.on(server).status("GET /").await, 200);
        assert_eq!(lab.browser().on(server).redeem(&secret).await, 401);
    }

    let stored = lab.store.range(RangeRequest::new(KeyRange::prefix(PREFIX))).await.unwrap();
    for part in winner.cookie.split(['=', '.']).skip(1) {
        assert!(!format!("{:?}", stored.kvs).contains(part), "only hashes are stored");
    }

    let replaced = link(&lab.ada, "laptop", false).await.unwrap();
    let late = link(&lab.ada, "laptop", false).await.unwrap();
    assert_eq!(lab.browser().redeem(&replaced).await, 401);
    lab.pass(LINK_LIFETIME);
    assert_eq!(lab.browser().redeem(&late).await, 401);
    assert_eq!(names(&lab.ada).await, ["ada/phone"]);
}

#[tokio::test]
async fn a_login_ends_30_days_after_its_last_use_which_is_seldom_written() {
    let lab = Lab::start(1).await;
    let browser = lab.log_in(&lab.ada, "phone", false).await;
    let minute = SignedDuration::from_mins(1);

    for _ in 0..2 {
        let writes = lab.store.writes.load(Ordering::Relaxed);
        lab.pass(IDLE_MAX - minute * 6);
        assert!(browser.send("GET /api/cluster").await.headers().contains_key("set-cookie"));
        for _ in 0..5 {
            lab.pass(minute);
            assert_eq!(browser.status("GET /api/cluster").await, 200);
        }
        assert_eq!(lab.store.writes.load(Ordering::Relaxed), writes + 1);
    }

    lab.pass(IDLE_MAX);
    assert_eq!(browser.status("GET /api/cluster").await, 401);
    assert_eq!(names(&lab.ada).await, [""; 0]);
    lab.log_in(&lab.ada, "phone", false).await;
}

#[tokio::test]
async fn revoking_a_login_ends_its_streams_on_every_server_and_no_others() {
    let lab = Lab::start(2).await;
    let phone = lab.log_in(&lab.ada, "phone", false).await;
    let laptop = lab.log_in(&lab.ada, "laptop", false).await;
    let mut streams = [phone.open_map().await, phone.on(&lab.servers[1]).open_map().await];
    let mut of_laptop = laptop.open_map().await;

    assert!(logins::revoke(&lab.ada, "ada", "phone").await.unwrap());
    for (server, stream) in lab.servers.iter().zip(&mut streams) {
        assert_eq!(phone.on(server).status("GET /api/cluster").await, 401);
        assert!(ends_within(30, stream).await);
    }
    assert!(!ends_within(3, &mut of_laptop).await);

    assert_eq!(logins::revoke_all(&lab.admin).await.unwrap(), 1);
    assert!(ends_within(30, &mut of_laptop).await);
}

#[tokio::test]
async fn a_stream_ends_when_the_maker_loses_the_role() {
    let lab = Lab::start(1).await;
    let browser = lab.log_in(&lab.ada, "phone", false).await;
    let mut stream = browser.open_map().await;

    lab.delete(&format!("{RBAC}/namespaces/shop/rolebindings/shop")).await;
    assert!(ends_within(30, &mut stream).await);
    assert_eq!(browser.status("GET /api/applications?namespace=shop").await, 403);
}

#[tokio::test]
async fn new_keys_end_only_the_logins_of_a_revoked_certificate() {
    let lab = Lab::start(1).await;
    let of_admin = lab.log_in(&lab.admin, "phone", false).await;
    let of_ada = lab.log_in(&lab.ada, "phone", false).await;
    let unopened = link(&lab.ada, "laptop", false).await.unwrap();
    let mut stream = of_ada.open_map().await;

    let mut config = lab.config.clone();
    config.security.revocable = Some(Revocable::default());
    lab.servers[0].reload_keys(&config).await.unwrap();

    assert!(ends_within(30, &mut stream).await);
    assert_eq!(of_ada.status("GET /").await, 401);
    assert_eq!(lab.browser().redeem(&unopened).await, 401);
    assert_eq!(of_admin.status("GET /api/cluster").await, 200);
    assert_eq!(names(&lab.admin).await, ["admin/phone"]);
}

#[tokio::test]
async fn a_login_outlives_the_renewal_of_its_makers_certificate_but_not_its_expiry() {
    let lab = Lab::start(1).await;
    let expiry: Timestamp = "2100-01-01T00:00:00Z".parse().unwrap();
    lab.seconds.store(expiry.as_second() - 60, Ordering::Relaxed);
    let expiring = Draft::for_user("admin", "system:masters").valid_until(2100).signed_by(&lab.ca);
    let browser = lab.log_in(&connect(&lab.servers[0], &expiring, |_| {}), "phone", false).await;

    // `lab.admin` has the renewed certificate.
    assert_eq!(logins::list(&lab.admin).await.unwrap()[0].ends, expiry);
    assert_eq!(browser.status("GET /api/cluster").await, 200);

    lab.pass(SignedDuration::from_secs(61));
    assert_eq!(browser.status("GET /api/cluster").await, 401);
}

#[tokio::test]
async fn the_console_answers_only_over_https_at_its_host_and_logins_end_with_the_publication() {
    let lab = Lab::start(1).await;
    let browser = lab.log_in(&lab.ada, "phone", false).await;
    for (name, value) in
        [("host", "tenant.example.test"), ("x-forwarded-proto", "http"), ("x-forwarded-proto", "")]
    {
        assert_eq!(browser.with(name, value).status("GET /").await, 404, "{name}: {value}");
    }
    assert_eq!(browser.with("x-large", &"x".repeat(HEAD_BYTES_MAX)).status("GET /").await, 431);

    lab.delete(&format!("{INGRESSES}/{}", ingress::console::INGRESS)).await;
    Wait::seconds(30).until("the console's end", async || browser.status("GET /").await == 404).await;
    assert!(link(&lab.ada, "laptop", false).await.unwrap_err().to_string().contains("not published"));

    lab.publish().await;
    assert_eq!(browser.status("GET /").await, 401);
}

#[tokio::test]
async fn a_login_does_not_return_with_a_host_that_the_console_had_left() {
    let lab = Lab::start(1).await;
    let browser = lab.log_in(&lab.ada, "phone", false).await;

    let path = format!("{INGRESSES}/{}", ingress::console::INGRESS);
    for host in ["other.example.test", HOST] {
        let patch = json!({"spec": {"rules": [{"host": host}]}});
        JsonApi::new(lab.admin.clone()).merge_patch(&path, &patch).await.unwrap();
    }
    assert!(lab.servers[0].registry().cache.catch_up().await.unwrap());

    assert_eq!(browser.status("GET /").await, 401);
}

#[tokio::test]
async fn a_flood_without_a_login_is_limited_and_keeps_no_login_out() {
    let lab = Lab::start(1).await;
    let flooding = lab.browser().with("x-forwarded-for", "2001:db8::1");
    for _ in 0..limits::STRANGER_REQUESTS_PER_CLIENT_MAX {
        assert_eq!(flooding.status("GET /").await, 401);
    }
    assert_eq!(flooding.with("x-forwarded-for", "192.0.2.9, 2001:db8::2").status("GET /").await, 429);
    assert_eq!(flooding.with("x-forwarded-for", "192.0.2.9").status("GET /").await, 401);

    let mut at_same_address = flooding.clone();
    assert_eq!(at_same_address.redeem(&link(&lab.ada, "phone", false).await.unwrap()).await, 200);
    assert_eq!(at_same_address.status("GET /api/cluster").await, 200);
}

#[tokio::test]
async fn a_login_with_too_many_streams_keeps_no_other_out() {
    let lab = Lab::start(1).await;
    let greedy = lab.log_in(&lab.ada, "phone", false).await;
    let mut streams = Vec::new();
    for _ in 0..limits::OPEN_PER_LOGIN_MAX {
        streams.push(greedy.open_map().await);
    }

    assert_eq!(greedy.status("GET /api/cluster").await, 429);
    assert_eq!(lab.log_in(&lab.ada, "laptop", false).await.status("GET /api/cluster").await, 200);
    streams.pop();
    Wait::seconds(30).until("a free place", async || greedy.status("GET /api/cluster").await == 200).await;
}

#[tokio::test]
async fn only_a_users_own_certificate_makes_a_login() {
    let lab = Lab::start(1).await;
    let server = &lab.servers[0];
    let admin = Draft::for_user("admin", "system:masters").signed_by(&lab.ca);
    let forged = Draft::for_user("admin", "system:masters").self_signed();
    let node = Draft::for_user("system:node:a", "system:nodes").signed_by(&lab.ca);

    for (client, reason) in [
        (
            connect(server, &forged, |config| config.auth_info.token = Some("token".into())),
            "kubeconfig create",
        ),
        (
            connect(server, &admin, |config| config.auth_info.impersonate = Some("ada".into())),
            "kubeconfig create",
        ),
        (connect(server, &node, |_| {}), "a node cannot"),
    ] {
        let error = link(&client, "phone", false).await.unwrap_err();
        assert!(error.code() == Some(403) && error.to_string().contains(reason), "{error}");
    }
    for name in ["", "-a", "a b", "a\n", "a/b", &"a".repeat(41)] {
        assert_eq!(link(&lab.ada, name, false).await.unwrap_err().code(), Some(400), "{name:?}");
    }
    assert_eq!(lab.store.writes.load(Ordering::Relaxed), 0);
}

#[tokio::test]
async fn a_user_manages_a_limited_number_of_own_logins_and_an_administrator_all() {
    let lab = Lab::start(1).await;
    lab.log_in(&lab.admin, "phone", false).await;
    lab.log_in(&lab.ada, "phone", false).await;

    assert_eq!(link(&lab.ada, "phone", false).await.unwrap_err().code(), Some(409));
    assert_eq!(logins::revoke(&lab.ada, "admin", "phone").await.unwrap_err().code(), Some(403));
    assert_eq!(logins::revoke_all(&lab.ada).await.unwrap_err().code(), Some(403));
    assert_eq!(names(&lab.ada).await, ["ada/phone"]);
    assert_eq!(names(&lab.admin).await, ["ada/phone", "admin/phone"]);
    assert!(logins::revoke(&lab.admin, "ada", "phone").await.unwrap());

    for number in 0..20 {
        link(&lab.ada, &number.to_string(), false).await.unwrap();
    }
    assert!(link(&lab.ada, "more", false).await.unwrap_err().to_string().contains("you have 20 logins"));
    link(&lab.admin, "more", false).await.unwrap();
}

#[tokio::test]
async fn a_delegate_can_upgrade_a_request_as_a_forwarded_port_needs() {
    let lab = Lab::start(1).await;
    let ada = Draft::for_user("ada", "isopod:credential:ada").signed_by(&lab.ca);
    let delegate = lab.servers[0].delegate([ada.der.to_vec()].into());
    let watch = |namespace: &str| {
        let request = Request::get(format!("/api/v1/namespaces/{namespace}/configmaps?watch=true"))
            .header("connection", "Upgrade")
            .header("upgrade", "websocket")
            .header("sec-websocket-version", "13")
            .header("sec-websocket-key", "AAAAAAAAAAAAAAAAAAAAAA==");
        delegate.call(request.body(Body::Empty).unwrap())
    };

    assert_eq!(watch("kube-system").await.status(), 403);
    let mut connection = TokioIo::new(hyper::upgrade::on(watch("shop").await).await.unwrap());
    lab.post("/api/v1/namespaces/shop/configmaps", json!({"metadata": {"name": "new"}})).await;

    let mut received = Vec::new();
    while !String::from_utf8_lossy(&received).contains("ADDED") {
        assert_ne!(tokio::io::AsyncReadExt::read_buf(&mut connection, &mut received).await.unwrap(), 0);
    }
}
