//! What the server's log tells of its callers.

use serde_json::{Value, json};

use crate::common::cluster;
use crate::common::raw::{ADMIN, ALICE};

/// CVE-2019-11250, CVE-2020-8565
#[tokio::test]
async fn the_most_detailed_log_has_no_tokens() {
    const WRONG: &str = "abcdef.0123456789abcdef";
    let file = tempfile::NamedTempFile::new().unwrap();
    // For the whole process, because a subscriber of one thread misses what other tests have logged first.
    let writer = std::sync::Arc::new(file.reopen().unwrap());
    tracing_subscriber::fmt().with_writer(writer).with_max_level(tracing::Level::DEBUG).init();
    let cluster = cluster().await;
    let request = "POST /api/v1/namespaces/default/serviceaccounts/default/token";
    let issued = cluster.send(ADMIN, request, &[], &json!({"spec": {}})).await.json();
    let issued = issued["status"]["token"].as_str().unwrap();
    for (token, want) in [(ALICE, 403), (issued, 403), (WRONG, 401)] {
        assert_eq!(cluster.send(token, "GET /api/v1/secrets", &[], &Value::Null).await.code, want);
        let review = json!({"spec": {"token": token}});
        cluster.add("/apis/authentication.k8s.io/v1/tokenreviews", review).await;
    }
    let log = String::from_utf8_lossy(&std::fs::read(file.path()).unwrap()).into_owned();
    assert!(log.contains("DEBUG"));
    for token in [ALICE, issued, WRONG] {
        assert!(!log.contains(token), "{token}");
    }
}
