use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use cri::Channel;
use cri::api::{ImageStatusResponse, PullImageRequest, PullImageResponse};
use http_body_util::{BodyExt, Full};
use prost::Message;
use serde_json::json;

use super::*;

const IMAGE: &str = "registry.test/app:1";

/// A runtime whose registry wants a login.
#[derive(Default)]
struct World {
    is_present: bool,
    inspection_hangs: bool,
    pull_hangs: bool,
}

type Shared = Arc<Mutex<World>>;

struct Silent;

impl client::WatchSource for Silent {
    fn list_watch(
        &self,
        _: &client::Resource,
        _: &client::Selection,
    ) -> futures::stream::BoxStream<'static, client::SourceEvent> {
        Box::pin(futures::stream::pending())
    }
}

/// The secret `login` is at hand. For any other, the API server never answers.
async fn secret(_: &str, name: &str) -> Result<Option<(String, BTreeMap<String, Vec<u8>>)>, String> {
    if name != "login" {
        std::future::pending::<()>().await;
    }
    let logins = br#"{"registry.test": {"username": "u"}}"#.to_vec();
    Ok(Some((name.into(), [(".dockercfg".into(), logins)].into())))
}

async fn runtime(
    world: Shared,
    request: http::Request<tonic::body::Body>,
) -> Result<http::Response<tonic::body::Body>, tonic::transport::Error> {
    let message = if request.uri().path().ends_with("PullImage") {
        if world.lock().pull_hangs {
            std::future::pending::<()>().await;
        }
        let body = request.into_body().collect().await.unwrap().to_bytes();
        if PullImageRequest::decode(&body[5..]).unwrap().auth.is_none() {
            return Ok(tonic::Status::unknown("401").into_http());
        }
        world.lock().is_present = true;
        PullImageResponse { image_ref: "id".into() }.encode_to_vec()
    } else {
        let image = world.lock().is_present.then(|| Image { id: "id".into(), ..Image::default() });
        if image.is_some() && world.lock().inspection_hangs {
            std::future::pending::<()>().await;
        }
        ImageStatusResponse { image, ..Default::default() }.encode_to_vec()
    };
    let mut trailers = http::HeaderMap::new();
    trailers.insert("grpc-status", http::HeaderValue::from(0));
    let frame = bytes::Bytes::from([&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat());
    let body = Full::new(frame).with_trailers(std::future::ready(Some(Ok(trailers))));
    Ok(http::Response::new(tonic::body::Body::new(body)))
}

fn node(root: &Path) -> (Images, Shared) {
    let world = Shared::default();
    let of_runtime = world.clone();
    let service = tower::service_fn(|_: http::Request<kube::client::Body>| {
        std::future::pending::<Result<http::Response<kube::client::Body>, kube::Error>>()
    });
    let informers = client::Informers::new(tokio_util::sync::CancellationToken::new());
    let client = client::Client::new(kube::Client::new(service, "n"), Arc::new(Silent), informers, "test");
    let channel = Channel::new(tower::service_fn(move |request| runtime(of_runtime.clone(), request)));
    let (cri, events) = (Cri::over(channel, "fake".into()), client.recorder("kubelet", "node"));
    let access = ImageAccess::open(root, Default::default()).unwrap();
    (Images::new(cri, events, Default::default(), access, 1), world)
}

/// Whether a pod that names the secret gets its image within a minute.
async fn gets_image(images: &Images, policy: &str) -> bool {
    let pod = json!({"metadata": {"name": "p", "namespace": "n", "uid": "p"}, "spec": {
        "imagePullSecrets": [{"name": "login"}],
        "containers": [{"name": "c", "image": IMAGE, "imagePullPolicy": policy}]}});
    let pod: Pod = apimachinery::object::typed(&pod).unwrap();
    let work = async {
        let candidates = credentials::of(&pod, IMAGE, secret).await;
        let container = &crate::model::spec::spec(&pod).containers[0];
        images.ensure(&pod, container, &Default::default(), candidates, Default::default()).await
    };
    matches!(tokio::time::timeout(Duration::from_secs(60), work).await, Ok(Ok(_)))
}

#[tokio::test(start_paused = true)]
async fn an_api_server_that_hangs_holds_up_no_restart() {
    let root = tempfile::tempdir().unwrap();
    let (images, _) = node(root.path());
    assert!(gets_image(&images, "IfNotPresent").await);
    let pod = json!({"spec": {"imagePullSecrets": [{"name": "unread"}], "containers": [{"name": "c", "image": IMAGE}]},
        "status": {"containerStatuses": [{"name": "c", "imageID": "id"}]}});
    let pod: Pod = apimachinery::object::typed(&pod).unwrap();
    let candidates = credentials::of(&pod, IMAGE, secret).await;
    let container = &crate::model::spec::spec(&pod).containers[0];
    images.ensure(&pod, container, &Default::default(), candidates, Default::default()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_image_stays_private_if_its_pod_goes_right_after_the_pull() {
    let root = tempfile::tempdir().unwrap();
    let (images, world) = node(root.path());
    world.lock().inspection_hangs = true;
    assert!(!gets_image(&images, "IfNotPresent").await);
    assert!(world.lock().is_present);
    assert!(!images.access.may_use(IMAGE, "id", &[]));
}

#[tokio::test]
async fn plugins_are_asked_only_for_a_pull_and_without_the_tag() {
    let root = tempfile::tempdir().unwrap();
    let (config, asked) = (root.path().join("config"), root.path().join("asked"));
    let plugin = json!({"name": "tee", "matchImages": ["registry.test"], "defaultCacheDuration": "0s",
        "apiVersion": "v1", "args": [asked]});
    let text = json!({"kind": "CredentialProviderConfig", "providers": [plugin]}).to_string();
    std::fs::write(&config, text).unwrap();
    let (mut images, world) = node(root.path());
    images.plugins = credentials::Plugins::read(&config, Path::new("/usr/bin")).unwrap();
    world.lock().is_present = true;
    assert!(gets_image(&images, "IfNotPresent").await);
    let was_asked_early = asked.exists();
    assert!(gets_image(&images, "Always").await);
    let request: serde_json::Value = serde_json::from_slice(&std::fs::read(asked).unwrap()).unwrap();
    assert_eq!((was_asked_early, request["image"].as_str()), (false, Some("registry.test/app")));
}

#[tokio::test]
async fn the_anonymous_attempt_does_not_hide_why_a_pull_failed() {
    let credentials = [Credential { login: AuthConfig::default(), secret: None }];
    let pull =
        |login: Option<AuthConfig>| std::future::ready(Err::<(), _>(login.map_or("401", |_| "not found")));
    assert_eq!(first_accepted(&credentials, pull).await.err(), Some("not found"));
    assert_eq!(first_accepted(&[], pull).await.err(), Some("401"));
}

#[tokio::test(start_paused = true)]
async fn the_replicas_of_a_slow_image_hold_up_no_other_image() {
    assert!(!crate::Config::new("n", "/d", "/r").serialize_image_pulls);
    let root = tempfile::tempdir().unwrap();
    let (images, _) = node(root.path());
    images.slots.add_permits(1);
    let reference = ObjectReference::default();

    let _first = images.wait_for_turn("slow", "slow", &reference).await;
    tokio::select! {
        biased;
        _ = images.wait_for_turn("slow", "slow", &reference) => panic!("a replica took the last slot"),
        has_image = gets_image(&images, "Always") => assert!(has_image),
    }
}

#[tokio::test(start_paused = true)]
async fn a_stalled_pull_fails_and_the_next_one_succeeds() {
    let root = tempfile::tempdir().unwrap();
    let (images, world) = node(root.path());
    let images = images.for_runtime("containerd", "1.6.20~ds1");

    world.lock().pull_hangs = true;
    let error = images.download(IMAGE, &[], &Default::default()).await.unwrap_err();
    assert!(error.contains("the download stalled"), "{error}");

    world.lock().pull_hangs = false;
    assert!(gets_image(&images, "Always").await);
}
