//! JWT and webhook token authentication, from the configuration to the authenticated user.

#[path = "../../src/authentication/jwt/testing.rs"]
#[allow(dead_code)]
mod signing;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use fixtures::{Answer, Service};
use k8s_openapi::api::authentication::v1::{SelfSubjectReview, TokenReview, UserInfo};
use kube::api::{Api, PostParams};
use kube_apiserver::Handle;
use kube_apiserver::authentication::configuration::AuthenticationConfiguration;
use kube_apiserver::authentication::webhook;
use kube_apiserver::security::Authentication;
use parking_lot::Mutex;
use serde_json::{Value, json};
use signing::{Signer, key_set};

use crate::common::{self, WAIT, client, cluster_on, engine};

/// An issuer whose keys can be changed.
struct Issuer {
    https: Service,
    keys: Arc<Mutex<Vec<u8>>>,
    fetched: Arc<AtomicUsize>,
}

impl Issuer {
    async fn serve(signers: &[&Signer]) -> Issuer {
        let keys = Arc::new(Mutex::new(key_set(signers)));
        let fetched = Arc::new(AtomicUsize::new(0));
        let (served, counted, url) = (keys.clone(), fetched.clone(), Arc::new(Mutex::new(String::new())));
        let own_url = url.clone();
        let https = Service::https(move |requested| match requested.path.as_str() {
            "/.well-known/openid-configuration" | "/elsewhere" => {
                let url = own_url.lock().clone();
                Answer::json(&json!({"issuer": url, "jwks_uri": format!("{url}/keys")}))
            }
            "/keys" => {
                counted.fetch_add(1, Ordering::SeqCst);
                Answer { body: served.lock().clone(), ..Answer::json(&Value::Null) }
            }
            _ => Answer::code(404),
        });
        *url.lock() = https.url.clone();
        Issuer { https, keys, fetched }
    }

    fn yaml(&self, rest: &str) -> String {
        let authority = self.https.authority.replace('\n', "\\n");
        format!(
            "apiVersion: apiserver.config.k8s.io/v1\nkind: AuthenticationConfiguration\njwt:\n- issuer: {{url: '{}', \
             audiences: [api, other], audienceMatchPolicy: MatchAny, certificateAuthority: \"{authority}\"}}\n  \
             claimMappings: {{username: {{claim: sub, prefix: 'i:'}}, groups: {{expression: claims.roles}}}}\n{rest}",
            self.https.url
        )
    }

    fn claims(&self, name: &str) -> Value {
        let now = jiff::Timestamp::now().as_second();
        json!({"iss": self.https.url, "sub": name, "aud": "api", "exp": now + 600, "roles": ["dev"], "jti": "7"})
    }
}

fn file(path: &Path, text: &str) -> Option<Authentication> {
    std::fs::write(path, text).unwrap();
    let config = AuthenticationConfiguration::parse(text.as_bytes()).unwrap();
    Some(Authentication::File { path: path.to_owned(), text: text.as_bytes().to_vec(), config })
}

/// The user that the server authenticates a client as, or the error code.
async fn who(handle: &Handle, token: Option<&str>) -> Result<UserInfo, u16> {
    let reviews: Api<SelfSubjectReview> = Api::all(client(handle, token));
    match reviews.create(&PostParams::default(), &SelfSubjectReview::default()).await {
        Ok(review) => Ok(review.status.unwrap().user_info.unwrap()),
        Err(error) => Err(common::code(error).0),
    }
}

async fn review(cluster: &common::Cluster, token: &str, audiences: &[&str]) -> Value {
    let reviews: Api<TokenReview> = Api::all(cluster.client.clone());
    let review = json!({"spec": {"token": token, "audiences": audiences}});
    let review = serde_json::from_value(review).unwrap();
    let answer = reviews.create(&PostParams::default(), &review).await.unwrap();
    serde_json::to_value(answer.status.unwrap()).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn tokens_of_configured_issuers_authenticate() {
    let (data, first) = (tempfile::tempdir().unwrap(), Signer::new("ES256", "one"));
    let issuer = Issuer::serve(&[&first]).await;
    let path = data.path().join("authentication.yaml");
    let anonymous = "anonymous: {enabled: true, conditions: [{path: /livez}]}\n";
    let authentication = file(&path, &issuer.yaml(anonymous));
    let cluster = cluster_on(engine(&data), |c| {
        c.security.authentication = authentication;
        c.security.api_audiences = vec!["api".to_owned()];
    })
    .await;
    let handle = &cluster.handle;
    let good = first.sign(&issuer.claims("jane"));
    let jane = WAIT.until("the issuer's keys", async || who(handle, Some(&good)).await.ok()).await;
    assert_eq!(jane.username.as_deref(), Some("i:jane"));
    assert_eq!(jane.groups.unwrap(), ["dev", "system:authenticated"]);
    assert_eq!(jane.extra.unwrap()["authentication.kubernetes.io/credential-id"], ["JTI=7"]);
    // Invalid tokens from the same issuer.
    let mut expired = issuer.claims("jane");
    expired["exp"] = json!(1);
    let mut foreign = issuer.claims("jane");
    foreign["aud"] = json!("vault");
    let stranger = Signer::new("ES256", "one");
    for (token, why) in [
        (first.sign(&expired), "oidc: verify token: oidc: token is expired"),
        (
            first.sign(&foreign),
            "oidc: verify token: oidc: expected audience in [\"api\" \"other\"] got [\"vault\"]",
        ),
        (
            stranger.sign(&issuer.claims("x")),
            "oidc: verify token: failed to verify signature: failed to verify id token",
        ),
        ("abc".to_owned(), "invalid bearer token"),
    ] {
        assert_eq!(who(handle, Some(&token)).await, Err(401), "{why}");
        let status = review(&cluster, &token, &[]).await;
        assert!(status["error"].as_str().unwrap().starts_with(why), "{status}");
    }
    let status = review(&cluster, &good, &["api", "vault"]).await;
    assert_eq!(status["audiences"], json!(["api"]));
    assert_eq!(review(&cluster, &good, &["vault"]).await["authenticated"], Value::Null);
    // A new key is fetched when a token names it.
    let second = Signer::new("PS384", "two");
    *issuer.keys.lock() = key_set(&[&second]);
    let before = issuer.fetched.load(Ordering::SeqCst);
    assert_eq!(
        who(handle, Some(&second.sign(&issuer.claims("joe")))).await.unwrap().username.unwrap(),
        "i:joe"
    );
    assert_eq!(issuer.fetched.load(Ordering::SeqCst), before + 1);
    // Anonymous requests are allowed only on the configured paths.
    assert_eq!(who(handle, None).await, Err(401));
    let livez = http::Request::get("/livez").body(Vec::new()).unwrap();
    assert_eq!(client(handle, None).request_text(livez).await.unwrap(), "ok");
    // On reload, an invalid file is rejected and a valid one applied.
    let reloads = async |status: &str| {
        let metrics = http::Request::get("/metrics").body(Vec::new()).unwrap();
        let text = cluster.client.request_text(metrics).await.unwrap();
        let name =
            format!("apiserver_authentication_config_controller_automatic_reloads_total{{status={status:?}");
        text.lines().any(|l| l.starts_with(&name))
    };
    std::fs::write(&path, issuer.yaml(anonymous).replace("prefix: 'i:'", "prefixx: 'j:'")).unwrap();
    WAIT.until("a failed reload", async || reloads("failure").await).await;
    assert!(
        who(handle, Some(&second.sign(&issuer.claims("jim"))))
            .await
            .unwrap()
            .username
            .unwrap()
            .starts_with("i:")
    );
    std::fs::write(&path, issuer.yaml(anonymous).replace("prefix: 'i:'", "prefix: 'j:'")).unwrap();
    WAIT.until("a reload", async || reloads("success").await).await;
    assert_eq!(
        who(handle, Some(&second.sign(&issuer.claims("jon")))).await.unwrap().username.unwrap(),
        "j:jon"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_issuer_may_start_late_and_use_a_discovery_url() {
    let (data, signer) = (tempfile::tempdir().unwrap(), Signer::new("ES512", "one"));
    let issuer = Issuer::serve(&[&signer]).await;
    let text = issuer
        .yaml("")
        .replace("audiences:", &format!("discoveryURL: '{}/elsewhere', audiences:", issuer.https.url));
    let authentication = file(&data.path().join("a.yaml"), &text);
    let cluster = cluster_on(engine(&data), |c| {
        c.security.authentication = authentication;
        c.security.api_audiences = vec!["api".to_owned()];
    })
    .await;
    let token = signer.sign(&issuer.claims("jane"));
    let jane = WAIT.until("the issuer's keys", async || who(&cluster.handle, Some(&token)).await.ok()).await;
    assert_eq!(jane.username.unwrap(), "i:jane");
    // Static tokens still work.
    assert_eq!(who(&cluster.handle, Some("alice-token")).await.unwrap().username.unwrap(), "alice");
}

#[tokio::test(flavor = "multi_thread")]
async fn webhooks_authenticate_tokens() {
    for version in ["v1", "v1beta1"] {
        let (data, requested) = (tempfile::tempdir().unwrap(), Arc::new(Mutex::new(Vec::<Value>::new())));
        let seen = requested.clone();
        let https = Service::https(move |request| {
            assert_eq!(
                (request.method.as_str(), request.path.as_str()),
                ("POST", "/authenticate?timeout=30s")
            );
            assert_eq!(request.headers["authorization"], "Bearer hook");
            let review = request.json();
            seen.lock().push(review.clone());
            let times = seen.lock().iter().filter(|r| r["spec"]["token"] == review["spec"]["token"]).count();
            let status = match review["spec"]["token"].as_str().unwrap() {
                "flaky" if times < 2 => return Answer::code(500),
                "good" | "flaky" => {
                    json!({"authenticated": true, "user": {"username": "web", "groups": ["g"],
                    "extra": {"k": ["v"]}}})
                }
                "vault" => {
                    json!({"authenticated": true, "user": {"username": "web"}, "audiences": ["vault"]})
                }
                "angry" => json!({"authenticated": false, "error": "go away"}),
                _ => json!({"authenticated": false}),
            };
            let review =
                json!({"kind": review["kind"], "apiVersion": review["apiVersion"], "status": status});
            Answer::json(&review)
        });
        let path = data.path().join("kubeconfig");
        std::fs::write(&path, https.kubeconfig("/authenticate")).unwrap();
        let cluster = cluster_on(engine(&data), |c| {
            c.security.api_audiences = vec!["api".to_owned()];
            let cache_ttl = Duration::from_secs(120);
            c.security.token_webhook =
                Some(webhook::Config { file: path, version: version.to_owned(), cache_ttl });
        })
        .await;
        let handle = &cluster.handle;
        for _ in 0..3 {
            let web = who(handle, Some("good")).await.unwrap();
            assert_eq!(web.username.unwrap(), "web");
            assert_eq!(web.extra.unwrap()["k"], ["v"]);
            assert_eq!(who(handle, Some("bad")).await, Err(401));
        }
        assert_eq!(requested.lock().len(), 2, "both are cached");
        assert_eq!(requested.lock()[0]["spec"]["audiences"], json!(["api"]));
        assert_eq!(requested.lock()[0]["apiVersion"], format!("authentication.k8s.io/{version}"));
        // Locally known tokens are not sent to the webhook.
        assert_eq!(who(handle, Some("alice-token")).await.unwrap().username.unwrap(), "alice");
        assert_eq!(requested.lock().len(), 2);
        assert_eq!(who(handle, Some("flaky")).await.unwrap().username.unwrap(), "web");
        assert_eq!(review(&cluster, "angry", &[]).await["error"], "go away");
        assert_eq!(review(&cluster, "vault", &["vault"]).await["audiences"], json!(["vault"]));
        assert_eq!(who(handle, Some("vault")).await, Err(401));
    }
}
