//! The routes and metrics that Isopod adds to its API server.

use std::sync::Arc;

use apimachinery::status::Status;
use futures::{FutureExt as _, StreamExt as _};
use kube_apiserver::{Body, Handle, StreamingRequest};
use membership::health::{self, Health};
use membership::members::{self, Servers};
use snapshots::Saver;

/// Lets servers join, and administrators list and remove them.
pub fn serve_members(handle: &Handle, servers: Servers) {
    let servers = Arc::new(servers);
    let answer = move |method, body| {
        let servers = servers.clone();
        async move { servers.answer(method, body).await }.boxed()
    };

    // The answer to a join has the cluster's private keys, which a leaked kubeconfig must not give away.
    handle.reserve(members::PATH, membership::token::JOINING);
    handle.extend(members::PATH, Box::new(answer));
}

/// Lets administrators save snapshots.
pub fn serve_snapshots(handle: &Handle, saver: Arc<Saver>) {
    handle.extend(snapshots::PATH, Box::new(move |method, body| saver.clone().answer(method, body).boxed()));
}

/// Lets administrators run this server's commands from elsewhere.
pub fn serve_admin_commands(handle: &Handle, config: admin_api::Config) {
    // The API server would never be dropped if its route owned the handle.
    let owned = Arc::new(handle.clone());
    let server = Arc::downgrade(&owned);
    erased::spawn(config.shutdown.clone().cancelled_owned().map(move |()| drop(owned)));

    let service = Arc::new(admin_api::Service::new(config));
    let answer = move |StreamingRequest { path, user, request }| {
        let method = request.method().clone();
        let query = request.uri().query().unwrap_or_default().to_owned();
        let service = service.clone();
        let server = server.upgrade();

        async move {
            if let Some(own_path) = admin_api::Request::forwarded_path(&path, &query) {
                let server = server.ok_or_else(|| Status::internal("the server is stopping"))?;
                let request = http::Request::builder().method(method).uri(own_path).body(Body::Empty);
                return Ok(server.call(request.map_err(Status::internal)?, user).await);
            }

            let lines = service.answer(&user.name, &method, &path, &query)?;
            let response =
                http::Response::builder().header(http::header::CONTENT_TYPE, admin_api::CONTENT_TYPE);
            response.body(Body::stream(lines.map(Ok))).map_err(Status::internal)
        }
        .boxed()
    };
    handle.add_streaming(admin_api::ROOT, Box::new(answer));
}

/// k3s' check of a server. `isopod adopt` opens it to clients without credentials.
pub fn serve_ping(handle: &Handle) {
    handle.add_reader("/ping", Box::new(|_| async { Ok(("text/plain", "pong".into())) }.boxed()));
}

/// Adds the servers' health to the metrics. A single server also lists itself, and refuses to be joined.
pub fn serve_health(handle: &Handle, source: Health) {
    let source = Arc::new(source);
    if source.member.is_none() {
        let source = source.clone();
        let answer = move |method: http::Method, _: bytes::Bytes| {
            let source = source.clone();
            async move {
                if method != http::Method::GET {
                    return Err(Status::no_such_method());
                }
                serde_json::to_value(source.servers().await).map_err(Status::internal)
            }
            .boxed()
        };
        handle.extend(members::PATH, Box::new(answer));
    }

    let collect = move || {
        let source = source.clone();
        async move { health::render(&source.servers().await) }.boxed()
    };
    handle.add_metrics(Box::new(collect));
}
