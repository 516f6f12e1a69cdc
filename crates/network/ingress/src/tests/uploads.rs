//! Requests as backends see them that need a length, read a stream, or are particular in other ways.

use super::*;

fn chunked(method: &str, head: &str) -> String {
    get("a.test", "/", &format!("{head}Transfer-Encoding: chunked\r\n")).replacen("GET", method, 1)
}

async fn begin(running: &Running, method: &str, head: &str) -> TcpStream {
    let mut stream = TcpStream::connect(running.http).await.unwrap();
    stream.write_all((chunked(method, head) + "2\r\nab\r\n").as_bytes()).await.unwrap();
    stream
}

#[tokio::test]
async fn a_chunked_upload_arrives_whole_with_its_length() {
    let (running, api) = with_backend().await;
    running.annotate(&api, &[("proxy-body-size", "3m")]);
    for (method, count) in [("PUT", 0), ("POST", 1), ("PUT", 48)] {
        let pieces: Vec<String> = (0..count).map(|number| format!("{number:4}").repeat(1 << 14)).collect();
        let chunks: String = pieces.iter().map(|piece| format!("10000\r\n{piece}\r\n")).collect();
        let response = send(&running, &format!("{}{chunks}0\r\n\r\n", chunked(method, ""))).await;

        assert!(body(&response).contains(&format!("content-length: {}\n", count << 16)), "{response:.500}");
        assert!(response.ends_with(&pieces.concat()) && !response.contains("transfer-encoding"));
    }
}

#[tokio::test]
async fn streams_are_answered_before_they_end() {
    let (running, mut api) = with_backend().await;
    let duplex = listen(async |stream| {
        let echo = service_fn(|r: Request<Incoming>| {
            std::future::ready(Ok::<_, Infallible>(Response::new(r.into_body())))
        });
        let _ = Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(stream), echo).await;
    });
    api.serve("one", Value::Null, &[duplex.await]);

    for (buffering, method, head) in [
        ("off", "PUT", ""),
        ("off", "POST", "Content-Type: application/x-ndjson\r\n"),
        ("", "POST", "Content-Type: application/grpc\r\n"),
    ] {
        assert_eq!(running.annotate(&api, &[("proxy-request-buffering", buffering)]), "");
        let mut stream = begin(&running, method, head).await;
        let response = tokio::time::timeout(PATIENCE, read_head(&mut stream)).await.unwrap();

        assert_eq!(status(&response), "200", "{buffering} {method} {head}");
        assert_eq!(exchange(stream, "1\r\nc\r\n0\r\n\r\n").await, "2\r\nab\r\n1\r\nc\r\n0\r\n\r\n");
    }
}

#[tokio::test]
async fn a_slow_upload_of_any_type_arrives_whole_at_the_pod_that_runs_by_then() {
    let (running, mut api) = with_backend().await;
    let (hasty, _heads) = scripted(|_| empty_response("200", "")).await;
    api.serve("one", Value::Null, &[hasty]);
    running.annotate(&api, &[]);

    let mut uploads = vec![];
    for (method, kind) in [
        ("PUT", ""),
        ("POST", ""),
        ("POST", "Content-Type: text/plain\r\n"),
        ("POST", "Content-Type: application/x-ndjson\r\n"),
        ("PATCH", "Content-Type: application/offset+octet-stream\r\n"),
    ] {
        let mut upload = begin(&running, method, &format!("{kind}Expect: 100-continue\r\n")).await;
        assert_eq!(status(&read_head(&mut upload).await), "100");
        uploads.push(upload);
    }

    // The clients pause, and the pod is replaced meanwhile.
    tokio::time::sleep(Duration::from_secs(4)).await;
    api.serve("one", Value::Null, &[backend("new").await]);
    running.annotate(&api, &[]);

    for upload in uploads {
        let response = exchange(upload, "1\r\nc\r\n0\r\n\r\n").await;
        assert!(body(&response).contains("content-length: 3\n") && response.ends_with("abc"), "{response}");
    }
}

#[tokio::test]
async fn a_post_does_not_risk_a_connection_that_the_backend_may_be_closing() {
    let (running, mut api) = with_backend().await;
    let closing = listen(async |mut stream| {
        read_head(&mut stream).await;
        stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
        read_head(&mut stream).await;
    });
    api.serve("one", Value::Null, &[closing.await]);
    running.annotate(&api, &[]);

    let mut stream = TcpStream::connect(running.http).await.unwrap();
    for pause in [0, 1] {
        tokio::time::sleep(Duration::from_secs(pause)).await;
        stream.write_all(b"POST / HTTP/1.1\r\nHost: a.test\r\n\r\n").await.unwrap();
        assert_eq!(status(&read_head(&mut stream).await), "204");
    }
}

#[tokio::test]
async fn the_names_of_headers_keep_their_spelling() {
    let (running, mut api) = with_backend().await;
    let (device, mut heads) = scripted(|_| empty_response("200", "x-MD5: 1\r\n")).await;
    api.serve("one", Value::Null, &[device]);
    running.annotate(&api, &[]);

    assert!(running.get("a.test", "/", "SOAPAction: a\r\n").await.contains("x-MD5: 1"));
    let head = heads.recv().await.unwrap();
    assert!(head.contains("SOAPAction: a") && head.contains("X-Forwarded-For: "), "{head}");
}

#[tokio::test]
async fn the_client_learns_why_a_backend_hung_up_on_its_upload() {
    let (running, mut api) = with_backend().await;
    let refusing = listen(async |mut stream| {
        read_head(&mut stream).await;
        stream.write_all(empty_response("401", "").as_bytes()).await.unwrap();
    });
    api.serve("one", Value::Null, &[refusing.await]);
    running.annotate(&api, &[]);

    let request =
        get("a.test", "/", "Content-Length: 2000000\r\n").replace("GET", "PUT") + &"a".repeat(2_000_000);
    for _ in 0..10 {
        assert_eq!(status(&send(&running, &request).await), "401");
    }
}

#[tokio::test]
async fn no_request_waits_for_an_upload_that_was_answered_early() {
    let (running, mut api) = with_backend().await;
    let (hasty, _heads) = scripted(|_| "HTTP/1.1 204 No Content\r\n\r\n".into()).await;
    api.serve("one", Value::Null, &[hasty]);
    running.annotate(&api, &[("proxy-request-buffering", "off")]);

    // With more uploads than threads, two of them share a pool.
    let mut unfinished = vec![];
    for _ in 0..=std::thread::available_parallelism().unwrap().get() {
        let mut stream = begin(&running, "PUT", "").await;
        assert_eq!(status(&tokio::time::timeout(PATIENCE, read_head(&mut stream)).await.unwrap()), "204");
        unfinished.push(stream);
    }
}
