//! Vault lets pods log in with their service accounts' tokens, which it checks with a TokenReview. It also labels its own
//! pod, and a Service follows that label.

use serde_json::{Value, json};

use super::{PATIENTLY, Program, Request, images, install, texts, tools};
use crate::cluster::{Cluster, Namespace};

const TOKEN_FILE: &str = "/var/run/secrets/kubernetes.io/serviceaccount/token";

pub fn admits_only_the_right_pod(cluster: &Cluster) {
    let Some((lab, namespace)) = install(cluster, &images::VAULT, include_str!("vault.yaml")) else {
        return;
    };
    let vault = Vault::initialize(&namespace);
    vault.configure(&namespace);

    let clients = cluster.namespace("clients");
    clients.apply(include_str!("vault-clients.yaml"));
    clients.wait("condition=Ready", "pods --all");
    let token_of = |pod| clients.exec(pod, &format!("cat {TOKEN_FILE}"));
    let token = token_of("shop");

    reads_its_secret(&namespace, &token);
    is_refused(&namespace, &token_of("stranger"), "service account name not authorized");
    is_refused(&namespace, &with_signature_of(&token, &token_of("stranger")), "permission denied");

    tools::work_with(&vault, &lab, &namespace);
    reads_its_secret(&namespace, &token);

    // The API server remembers for some seconds that a token was valid.
    clients.kubectl("delete pod shop");
    PATIENTLY.block_until("the end of a deleted pod's token", || log_in(&namespace, &token).is_err());
    is_refused(&namespace, &token, "permission denied");
}

/// What the owner has noted at Vault's first start.
struct Vault {
    unseal_key: String,
    root_token: String,
}

impl Vault {
    fn initialize(namespace: &Namespace<'_>) -> Vault {
        let status = PATIENTLY
            .block_until("Vault", || Request::new(namespace, "vault", "GET /v1/sys/seal-status")?.send());
        println!("Vault {}", status["version"]);

        let request = Request::new(namespace, "vault", "PUT /v1/sys/init").unwrap();
        let keys = request.send_json(&json!({"secret_shares": 1, "secret_threshold": 1})).unwrap();
        let vault = Vault {
            unseal_key: keys["keys"][0].as_str().unwrap().to_owned(),
            root_token: keys["root_token"].as_str().unwrap().to_owned(),
        };

        PATIENTLY.block_until("an active Vault", || vault.open(namespace));
        vault
    }

    /// Lets the service account `clients/shop` read one secret.
    fn configure(&self, namespace: &Namespace<'_>) {
        let role = json!({
            "bound_service_account_names": "shop",
            "bound_service_account_namespaces": "clients",
            "token_policies": "shop",
        });
        let settings = [
            ("sys/mounts/secret", json!({"type": "kv"})),
            ("secret/shop", json!({"password": "sesame"})),
            ("sys/policy/shop", json!({"policy": r#"path "secret/shop" { capabilities = ["read"] }"#})),
            ("sys/auth/kubernetes", json!({"type": "kubernetes"})),
            ("auth/kubernetes/config", json!({"kubernetes_host": "https://kubernetes.default.svc"})),
            ("auth/kubernetes/role/shop", role),
        ];

        for (path, body) in settings {
            request(namespace, &self.root_token, &format!("POST /v1/{path}"))
                .unwrap()
                .send_json(&body)
                .unwrap();
        }
    }
}

impl Program for Vault {
    fn open(&self, namespace: &Namespace<'_>) -> Result<(), String> {
        Request::new(namespace, "vault", "PUT /v1/sys/unseal")?
            .send_json(&json!({"key": self.unseal_key}))?;
        Request::new(namespace, "vault-active", "GET /v1/sys/health")?.send().map(drop)
    }

    fn write(&self, namespace: &Namespace<'_>, word: &str) -> Result<(), String> {
        let request = request(namespace, &self.root_token, &format!("POST /v1/secret/words/{word}"))?;
        request.send_json(&json!({"word": word})).map(drop)
    }

    fn read(&self, namespace: &Namespace<'_>) -> Result<Vec<String>, String> {
        let list = request(namespace, &self.root_token, "LIST /v1/secret/words")?.send()?;
        Ok(texts(&list["data"]["keys"]).map(str::to_owned).collect())
    }
}

/// `token` is one of Vault's own.
fn request(namespace: &Namespace<'_>, token: &str, line: &str) -> Result<Request, String> {
    Ok(Request::new(namespace, "vault-active", line)?.header(&format!("X-Vault-Token: {token}")))
}

fn log_in(namespace: &Namespace<'_>, pod_token: &str) -> Result<Value, String> {
    let request = Request::new(namespace, "vault-active", "POST /v1/auth/kubernetes/login")?;
    request.send_json(&json!({"role": "shop", "jwt": pod_token}))
}

fn reads_its_secret(namespace: &Namespace<'_>, pod_token: &str) {
    let login = log_in(namespace, pod_token).unwrap();
    let token = login["auth"]["client_token"].as_str().unwrap();

    let secret = request(namespace, token, "GET /v1/secret/shop").unwrap().send().unwrap();
    assert_eq!(secret["data"]["password"], "sesame");
}

fn is_refused(namespace: &Namespace<'_>, pod_token: &str, reason: &str) {
    let refusal = log_in(namespace, pod_token).unwrap_err();
    assert!(refusal.contains("error: 403") && refusal.contains(reason), "{refusal}");
}

/// Vault has no key to check a signature, so only the API server can refuse this token.
fn with_signature_of(token: &str, other: &str) -> String {
    let (claims, _) = token.rsplit_once('.').unwrap();
    let (_, signature) = other.rsplit_once('.').unwrap();
    format!("{claims}.{signature}")
}
