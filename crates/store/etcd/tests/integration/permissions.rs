//! Authorization of every call: anonymously, as a user with a few keys, and as root. The answers are those of etcd
//! 3.6.14.

use crate::serving::{call, start};

const NOBODY: &str = "user name is empty";
const DENIED: &str = "permission denied";

/// Calls, and what the user `alice` gets, who may read and write the keys from `a` to `b`. Lease 7 has the key `a`, lease 8 the
/// key `x`.
const CALLS: &[(&str, &str, Option<&str>)] = &[
    ("kv/range", r#"{"key":"YQ=="}"#, None),
    ("kv/range", r#"{"key":"eA=="}"#, Some(DENIED)),
    ("kv/put", r#"{"key":"YQ==","value":"MQ=="}"#, None),
    ("kv/put", r#"{"key":"YQ==","lease":"7"}"#, None),
    ("kv/put", r#"{"key":"YQ==","lease":"8"}"#, Some(DENIED)),
    ("kv/deleterange", r#"{"key":"eA=="}"#, Some(DENIED)),
    (
        "kv/txn",
        r#"{"success":[{"request_txn":{"success":[{"request_range":{"key":"eA=="}}]}}]}"#,
        Some(DENIED),
    ),
    (
        "kv/txn",
        r#"{"success":[{"request_txn":{"failure":[{"request_put":{"key":"YQ==","lease":"8"}}]}}]}"#,
        Some(DENIED),
    ),
    ("kv/txn", r#"{"compare":[{"key":"eA==","version":"1"}]}"#, Some(DENIED)),
    ("kv/compaction", r#"{"revision":"1"}"#, Some(DENIED)),
    ("lease/grant", r#"{"TTL":"60"}"#, None),
    ("lease/keepalive", r#"{"ID":"7"}"#, None),
    ("lease/keepalive", r#"{"ID":"8"}"#, Some(DENIED)),
    ("lease/timetolive", r#"{"ID":"8"}"#, None),
    ("lease/timetolive", r#"{"ID":"8","keys":true}"#, Some(DENIED)),
    ("lease/timetolive", r#"{"ID":"7","keys":true}"#, None),
    ("lease/leases", "{}", Some(DENIED)),
    ("lease/revoke", r#"{"ID":"8"}"#, Some(DENIED)),
    ("cluster/member/list", "{}", None),
    ("cluster/member/add", r#"{"peerURLs":["http://a:1"]}"#, Some(DENIED)),
    ("cluster/member/remove", r#"{"ID":"1"}"#, Some(DENIED)),
    ("cluster/member/update", r#"{"ID":"1","peerURLs":["http://a:1"]}"#, Some(DENIED)),
    ("cluster/member/promote", r#"{"ID":"1"}"#, Some(DENIED)),
    ("maintenance/status", "{}", None),
    ("maintenance/alarm", "{}", None),
    ("maintenance/alarm", r#"{"action":"ACTIVATE","alarm":"NOSPACE"}"#, Some(DENIED)),
    ("maintenance/alarm", r#"{"action":"DEACTIVATE","alarm":"NOSPACE"}"#, Some(DENIED)),
    ("maintenance/defragment", "{}", Some(DENIED)),
    ("maintenance/hash", "{}", Some(DENIED)),
    ("maintenance/hashkv", "{}", Some(DENIED)),
    ("maintenance/snapshot", "{}", Some(DENIED)),
    ("maintenance/transfer-leadership", r#"{"targetID":"1"}"#, Some(DENIED)),
    ("maintenance/downgrade", r#"{"version":"3.5"}"#, Some(DENIED)),
    ("auth/enable", "{}", Some(DENIED)),
    ("auth/disable", "{}", Some(DENIED)),
    ("auth/status", "{}", Some(DENIED)),
    ("auth/user/add", r#"{"name":"x","password":"x"}"#, Some(DENIED)),
    ("auth/user/get", r#"{"name":"alice"}"#, None),
    ("auth/user/get", r#"{"name":"root"}"#, Some(DENIED)),
    ("auth/user/list", "{}", Some(DENIED)),
    ("auth/user/delete", r#"{"name":"x"}"#, Some(DENIED)),
    ("auth/user/changepw", r#"{"name":"alice","password":"x"}"#, Some(DENIED)),
    ("auth/user/grant", r#"{"user":"alice","role":"root"}"#, Some(DENIED)),
    ("auth/user/revoke", r#"{"name":"alice","role":"a"}"#, Some(DENIED)),
    ("auth/role/add", r#"{"name":"x"}"#, Some(DENIED)),
    ("auth/role/get", r#"{"role":"a"}"#, None),
    ("auth/role/get", r#"{"role":"root"}"#, Some(DENIED)),
    ("auth/role/list", "{}", Some(DENIED)),
    ("auth/role/delete", r#"{"role":"a"}"#, Some(DENIED)),
    ("auth/role/grant", r#"{"name":"a","perm":{"key":"eA=="}}"#, Some(DENIED)),
    ("auth/role/revoke", r#"{"role":"a","key":"YQ=="}"#, Some(DENIED)),
    ("lock/lock", r#"{"name":"eA=="}"#, Some(DENIED)),
    ("lock/lock", r#"{"name":"YQ==","lease":"8"}"#, Some(DENIED)),
    ("lock/unlock", r#"{"key":"eA=="}"#, Some(DENIED)),
    ("election/campaign", r#"{"name":"eA=="}"#, Some(DENIED)),
    ("election/proclaim", r#"{"leader":{"key":"eA=="}}"#, Some(DENIED)),
    ("election/leader", r#"{"name":"eA=="}"#, Some(DENIED)),
    ("election/observe", r#"{"name":"eA=="}"#, Some(DENIED)),
    ("election/resign", r#"{"leader":{"key":"eA=="}}"#, Some(DENIED)),
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_call_checks_permissions() {
    let directory = tempfile::tempdir().unwrap();
    let running = start(&directory.path().join("a"), &[]).await;
    let at = running.address;
    for (path, body) in [
        ("auth/user/add", r#"{"name":"root","password":"r"}"#),
        ("auth/user/grant", r#"{"user":"root","role":"root"}"#),
        ("auth/user/add", r#"{"name":"alice","password":"a"}"#),
        ("auth/role/add", r#"{"name":"a"}"#),
        (
            "auth/role/grant",
            r#"{"name":"a","perm":{"permType":"READWRITE","key":"YQ==","range_end":"Yg=="}}"#,
        ),
        ("auth/user/grant", r#"{"user":"alice","role":"a"}"#),
        ("lease/grant", r#"{"ID":"7","TTL":"600"}"#),
        ("lease/grant", r#"{"ID":"8","TTL":"600"}"#),
        ("kv/put", r#"{"key":"YQ==","lease":"7"}"#),
        ("kv/put", r#"{"key":"eA==","lease":"8"}"#),
        ("auth/enable", "{}"),
    ] {
        let answer = call(at, "", path, body).await;
        assert!(answer.contains("header"), "{path} {body}: {answer}");
    }
    for (path, body, _) in CALLS {
        let answer = call(at, "", path, body).await;
        assert!(answer.contains(NOBODY), "{path} {body} as nobody: {answer}");
    }
    let token = async |name: &str, password: &str| {
        let body = format!(r#"{{"name":"{name}","password":"{password}"}}"#);
        let answer = call(at, "", "auth/authenticate", &body).await;
        answer.split(r#""token":""#).nth(1).unwrap().split('"').next().unwrap().to_owned()
    };
    let alice = token("alice", "a").await;
    for (path, body, expected) in CALLS {
        let answer = call(at, &alice, path, body).await;
        match expected {
            Some(text) => assert!(answer.contains(text), "{path} {body} as alice: {answer}"),
            None => assert!(!answer.contains("\"code\""), "{path} {body} as alice: {answer}"),
        }
    }
    // Browsers prefix the token with its scheme.
    let root = format!("Bearer {}", token("root", "r").await);
    for (path, body) in [
        ("lease/leases", "{}"),
        ("kv/compaction", r#"{"revision":"2"}"#),
        ("maintenance/alarm", r#"{"action":"ACTIVATE","alarm":"NOSPACE"}"#),
        ("maintenance/alarm", r#"{"action":"DEACTIVATE","alarm":"NOSPACE"}"#),
        ("lease/revoke", r#"{"ID":"8"}"#),
    ] {
        let answer = call(at, &root, path, body).await;
        assert!(answer.contains("header") && !answer.contains("\"code\""), "{path} as root: {answer}");
    }
    assert!(call(at, "made.up", "kv/range", r#"{"key":"YQ=="}"#).await.contains("invalid auth token"));
    running.stop().await;
}
