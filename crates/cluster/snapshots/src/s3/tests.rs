use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use backoff::Backoff;
use tokio::net::TcpListener;

use super::{Bucket, credentials, endpoint, retry};
use crate::testing::{MockService, OK, error_response, flags_of, response};

fn bucket(line: &str) -> Result<Bucket> {
    let keys = |name: &str| Some(format!("the-{name}"));
    let mut bucket = Bucket::new(&flags_of(&format!("--s3 --s3-skip-ssl-verify {line}")).s3, keys)?;
    bucket.backoff = Backoff::exact(Duration::ZERO, Duration::from_secs(1));
    Ok(bucket)
}

#[test]
fn the_flags_give_the_folders_url() {
    for (line, want) in [
        ("--s3-bucket b", "https://b.s3.amazonaws.com/"),
        ("--s3-bucket b.c --s3-region eu-west-1", "https://s3.eu-west-1.amazonaws.com/b.c/"),
        ("--s3-bucket b --s3-endpoint s3.test:9000 --s3-folder /x//y/", "https://s3.test:9000/b/x/y/"),
        ("--s3-bucket b --s3-endpoint https://s3.test/ --s3-bucket-lookup-type DNS", "https://b.s3.test/"),
        ("--s3-bucket b --s3-endpoint [::1]:9000 --s3-insecure", "http://[::1]:9000/b/"),
        ("", "needs --etcd-s3-bucket"),
        ("--s3-bucket b/c", "not the name of a bucket"),
        ("--s3-bucket b --s3-folder a/../b", "--etcd-s3-folder"),
        ("--s3-bucket b --s3-endpoint http://s3.test", "set --etcd-s3-insecure"),
        ("--s3-bucket b --s3-endpoint 127.0.0.1 --s3-bucket-lookup-type dns", "lookup-type path"),
        ("--s3-bucket b --s3-endpoint-ca /nonexistent", "/nonexistent"),
        ("--s3-bucket b --s3-proxy socks4://127.0.0.1:1", "only http:// and socks5://"),
    ] {
        match bucket(line) {
            Ok(bucket) => assert_eq!(bucket.url(), want),
            Err(error) => assert!(error.to_string().contains(want), "{line}: {error:#}"),
        }
    }
}

#[test]
fn flags_go_before_variables_and_keys_are_required() {
    let of = |line: &str, is_set: bool| {
        let found = credentials::find(&flags_of(line).s3, |name| is_set.then(|| name.to_owned())).ok()?;
        Some(format!("{} {} {}", found.key(), found.secret(), found.token().unwrap_or("-")))
    };
    assert_eq!(of("", true).unwrap(), "AWS_ACCESS_KEY_ID AWS_SECRET_ACCESS_KEY AWS_SESSION_TOKEN");
    assert_eq!(of("--s3-access-key a --s3-secret-key s", true).unwrap(), "a s -");
    assert_eq!(of("--s3-access-key a --s3-secret-key s --s3-session-token t", false).unwrap(), "a s t");
    assert_eq!(of("--s3-access-key a", false), None);
}

#[test]
fn the_endpoints_of_providers_get_their_region_and_url_style() {
    for (host, region) in [
        ("s3.eu-west-1.amazonaws.com", "eu-west-1"),
        ("s3-eu-west-1.amazonaws.com", "eu-west-1"),
        ("s3-fips.dualstack.us-gov-west-1.amazonaws.com", "us-gov-west-1"),
        ("bucket.vpce-1a-2b.s3.eu-north-1.vpce.amazonaws.com", "eu-north-1"),
        ("s3.cn-north-1.amazonaws.com.cn", "cn-north-1"),
        ("s3-external-1.amazonaws.com", "us-east-1"),
        ("storage.googleapis.com", "us-east-1"),
        ("s3.oss-cn-hangzhou.aliyuncs.com", "us-east-1"),
    ] {
        for port in ["", ":443"] {
            let flags = flags_of(&format!("--s3-bucket b --s3-endpoint {host}{port}"));
            let bucket = endpoint::bucket(&flags.s3).unwrap();
            assert_eq!(bucket.base_url().as_str(), format!("https://b.{host}/"));
            assert_eq!(bucket.region(), region, "{host}");
        }
    }

    let in_china = bucket("--s3-bucket b --s3-region cn-north-1").unwrap();
    assert_eq!(in_china.url(), "https://b.s3.cn-north-1.amazonaws.com.cn/");
}

/// Lists through a proxy that gives `answer`. Returns the request that it got, and the error.
async fn through_proxy(more: &str, answer: &str) -> (String, String) {
    let proxy = MockService::start(&[answer]).await;
    let line =
        format!("--s3-bucket b --s3-endpoint s3.test --s3-proxy http://user:word@{} {more}", proxy.address);

    let error = bucket(&line).unwrap().list().await.unwrap_err();
    (proxy.requests().remove(0), format!("{error:#}"))
}

#[tokio::test]
async fn requests_pass_the_proxy_and_errors_have_no_credentials() {
    let refusal = "HTTP/1.1 403 Forbidden\r\nx-amz-bucket-region: far\r\n\r\n<Error><Code>Denied</Code>\
                       <Message>no</Message><CanonicalRequest>the-AWS_SESSION_TOKEN</CanonicalRequest></Error>";
    let (head, error) = through_proxy("--s3-insecure", refusal).await;
    assert!(head.starts_with("GET http://s3.test/b/?") && head.contains("Basic dXNlcjp3b3Jk"), "{head}");
    assert!(head.contains("X-Amz-Security-Token=the-AWS_SESSION_TOKEN"), "{head}");
    let want = "list s3://b/ at s3.test: 403 Forbidden: the bucket needs --etcd-s3-region far: Denied: no";
    assert_eq!(error, want);

    let (head, error) = through_proxy("", refusal).await;
    assert!(head.starts_with("CONNECT s3.test:443 ") && head.contains("Basic dXNlcjp3b3Jk"), "{head}");
    assert!(error.contains("proxy") && !error.contains("word"), "{error}");
}

#[tokio::test]
async fn a_service_that_does_not_answer_is_given_up() {
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let line = format!("--s3-bucket b --s3-endpoint {} --s3-timeout 50ms", silent.local_addr().unwrap());
    let error = format!("{:#}", bucket(&line).unwrap().list().await.unwrap_err());
    assert!(error.contains("--etcd-s3-timeout"), "{error}");
}

/// A page with one snapshot. `next` is the token of the following page, or empty.
fn page(attributes: &str, key: &str, next: &str) -> String {
    let is_truncated = !next.is_empty();
    let body = format!(
        "<?xml version='1.0' encoding='UTF-8'?><ListBucketResult{attributes}><Name>b</Name><Prefix/>\
         <NextContinuationToken>{next}</NextContinuationToken><IsTruncated>{is_truncated}</IsTruncated>\
         <Contents><Key>{key}.tar.gz</Key><Generation>1</Generation><Type>Normal</Type>\
         <LastModified>2020-01-01T00:00:00.000Z</LastModified><Size>4</Size></Contents></ListBucketResult>"
    );
    response(200, &body)
}

#[tokio::test]
async fn listings_are_read_in_the_xml_namespace_of_any_provider() {
    for attributes in [
        " xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\"",
        " xmlns='http://doc.s3.amazonaws.com/2006-03-01'",
        " xmlns=\"http://doc.oss-cn-hangzhou.aliyuncs.com\"",
        "",
    ] {
        let service = MockService::start(&[&page(attributes, "a +&amp;ä", "")]).await;
        let listed = bucket(&service.flags()).unwrap().list().await.unwrap();
        assert_eq!(listed[0].path, Path::new("s3://b/a +&ä.tar.gz"), "{attributes}");
    }
}

#[tokio::test]
async fn a_listing_continues_at_the_page_that_failed() {
    let service = MockService::start(&[&page("", "a", "t="), &response(500, ""), &page("", "b", "")]).await;

    assert_eq!(bucket(&service.flags()).unwrap().list().await.unwrap().len(), 2);
    assert!(service.requests()[2].contains("continuation-token=t%3D"));
}

#[tokio::test]
async fn an_upload_is_repeated_whole_unless_the_failure_is_permanent() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "data").unwrap();

    for (failure, is_repeated) in [
        (error_response(503, "SlowDown"), true),
        (error_response(400, "RequestTimeout"), true),
        (response(429, ""), true),
        (String::new(), true),
        (error_response(403, "AccessDenied"), false),
        (error_response(404, "NoSuchBucket"), false),
        (error_response(501, "NotImplemented"), false),
    ] {
        let service = MockService::start(&[&failure, OK]).await;
        let outcome = bucket(&service.flags()).unwrap().upload(file.path(), "a").await;
        assert_eq!(outcome.is_ok(), is_repeated, "{failure}");
        assert!(service.requests().iter().all(|request| request.ends_with("\r\n\r\ndata")));
    }
}

#[tokio::test]
async fn a_download_that_breaks_off_starts_again() {
    let whole = response(200, "0123456789");
    let service = MockService::start(&[&whole[..whole.len() - 5], &whole]).await;
    let directory = tempfile::tempdir().unwrap();
    let target = directory.path().join("a");

    bucket(&service.flags()).unwrap().download(Path::new("a"), &target).await.unwrap();
    assert_eq!(std::fs::read_to_string(target).unwrap(), "0123456789");
}

#[tokio::test]
async fn a_deletion_whose_response_was_lost_succeeds() {
    let service = MockService::start(&["", &error_response(404, "NoSuchKey")]).await;
    bucket(&service.flags()).unwrap().delete(Path::new("a")).await.unwrap();
}

#[tokio::test]
async fn retries_wait_as_the_service_asks_and_come_to_an_end() {
    let service =
        MockService::start(&["HTTP/1.1 503 Busy\r\nretry-after: 1\r\n\r\n", &response(503, "")]).await;
    let started = std::time::Instant::now();

    bucket(&service.flags()).unwrap().list().await.unwrap_err();
    assert!(started.elapsed() >= Duration::from_secs(1));
    assert_eq!(service.requests().len() + service.hiccups.failures(), retry::MAX_ATTEMPTS as usize);
}
